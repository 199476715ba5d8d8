// Sends a new token before that of the connection expires.

import 'dart:async';
import 'dart:convert';

import 'api.dart';
import 'connection.dart';
import 'frames.dart';
import 'timing.dart';

/// A login library may return its old token until that has expired.
const _intervalSecondsMin = 1;
const _intervalSecondsMax = 365 * Duration.secondsPerDay;

final class Refresh {
  Refresh(this._connection, this._owner, this._clock, this._patience);

  final Connection _connection;
  final Owner _owner;
  final Clock _clock;
  final Duration _patience;
  final _alarm = Alarm();
  Duration? _dueAt;

  /// Changes with each attempt, so that a late token is ignored.
  int _attempt = 0;
  int _failures = 0;

  /// Without a number of seconds, no refresh is needed.
  void plan([num? expiresIn]) {
    _attempt++;
    _failures = 0;
    _alarm.clear();
    _dueAt = null;
    if (expiresIn == null) return;
    final seconds = expiresIn * (0.7 + 0.2 * random.nextDouble());
    final delay = const Duration(seconds: 1) * seconds.clamp(_intervalSecondsMin, _intervalSecondsMax);
    _dueAt = _clock.now() + delay;
    _alarm.set(delay, _refresh);
  }

  /// Catches up after a sleep, and repeats a refresh whose answer was lost with its socket.
  void check() {
    if (_dueAt case final dueAt? when _clock.now() >= dueAt) unawaited(_refresh());
  }

  void onAnswer(TokenAnswer answer) {
    final error = answer.error;
    if (error == null) return plan(answer.expiresIn);
    if (error.name == 'Changed') return _connection.renew(error.message);
    _onFailed(PosthornException(ErrorCode.rejected, 'the new token: ${error.message}', reason: error.name));
  }

  Future<void> _refresh() async {
    final attempt = ++_attempt;
    bool isCurrent() => attempt == _attempt && _connection.canSend;
    _dueAt = Duration.zero;
    if (!isCurrent()) return;
    _alarm.set(_patience, _refresh);
    try {
      final token = await _owner.token();
      if (!isCurrent()) return;
      if (token == null) return plan();
      _connection.send(jsonEncode({'type': 'refreshToken', 'token': token}));
    } catch (error) {
      if (isCurrent()) _onFailed(error);
    }
  }

  void _onFailed(Object error) {
    _alarm.set(pauseAfter(_failures++), _refresh);
    _owner.onError(error);
  }
}
