// The clock, timers, and the pauses between attempts.

import 'dart:async';
import 'dart:math';

const _pauseFirst = Duration(milliseconds: 500);
const _pauseMax = Duration(seconds: 10);

final random = Random.secure();

/// Random, because all clients of a failed node notice it at the same moment.
Duration pauseAfter(int failures) {
  final doubled = _pauseFirst * (1 << min(failures, 16));
  return (doubled < _pauseMax ? doubled : _pauseMax) * (0.25 + 0.75 * random.nextDouble());
}

/// A time that never goes back, and that goes on while the device sleeps.
///
/// Dart's stopwatch and timers stand still then, so the clock adds the jumps of the date. If the user sets the date
/// forward, deadlines only come earlier.
final class Clock {
  Clock([this._date = DateTime.now]) : _lastDate = _date();

  static const _jumpMin = Duration(seconds: 1);

  final DateTime Function() _date;
  final _awake = Stopwatch()..start();
  DateTime _lastDate;
  Duration _lastAwake = Duration.zero;
  Duration _slept = Duration.zero;

  Duration now() {
    final date = _date();
    final awake = _awake.elapsed;
    final jump = date.difference(_lastDate) - (awake - _lastAwake);
    if (jump > _jumpMin) _slept += jump;
    _lastDate = date;
    _lastAwake = awake;
    return awake + _slept;
  }
}

/// Has at most one action waiting.
final class Alarm {
  Timer? _timer;

  bool get isSet => _timer?.isActive ?? false;

  void set(Duration delay, void Function() action) {
    clear();
    _timer = Timer(delay, action);
  }

  void clear() => _timer?.cancel();
}
