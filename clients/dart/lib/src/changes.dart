// The joins and leaves that have no final answer yet.
//
// Those that have failed share one pause, and only one is tried after each. So hundreds cannot flood a backend.

import 'dart:convert';

import 'api.dart';
import 'frames.dart';
import 'outgoing.dart';
import 'timing.dart';

/// The application gets an error after this many pauses in a row.
const _silentPausesMax = 5;

final class Change {
  Change({required this.frame, required this.onAnswer});

  /// Is called each time the frame is sent.
  final Map<String, Object> Function() frame;
  final void Function(Failure? error) onAnswer;
  int _id = 0;
  int _failures = 0;
}

final class Changes {
  Changes(this._sender, this._onError);

  final Sender _sender;
  final void Function(Object error) _onError;
  final _waiting = <int, Change>{};
  final _pause = Alarm();
  int _pauses = 0;

  void add(Change change) {
    _enqueue(change);
    _sender.flush();
  }

  void cancel(Change? change) => _waiting.remove(change?._id);

  /// Prefers the newest of those with the fewest failures, so that hopeless ones do not hold it up.
  Outgoing? take(Iterable<int> inFlight) {
    Change? next;
    for (final change in _waiting.values) {
      if (inFlight.contains(change._id)) continue;
      if (next == null || change._failures <= next._failures) next = change;
      if (next._failures == 0) break;
    }
    if (next == null || (next._failures > 0 && _pause.isSet)) return null;
    if (next._failures > 0 && _pauses > 0) _beginPause();
    return Outgoing(next._id, jsonEncode({...next.frame(), 'ackId': next._id}));
  }

  void onAnswer(int id, Failure? error) {
    final change = _waiting.remove(id);
    if (change == null) return;
    if (error == null || !error.isTemporary) {
      if (change._failures > 0) _endPauses();
      return change.onAnswer(error);
    }
    if (change._failures > 0 && _pauses == _silentPausesMax) {
      final detail = 'joins keep failing, and are repeated: ${error.message}';
      _onError(PosthornException(ErrorCode.rejected, detail, reason: error.name));
    }
    change._failures++;
    _enqueue(change);
    if (_pauses == 0) _beginPause();
  }

  void clear() {
    _waiting.clear();
    _endPauses();
  }

  void _enqueue(Change change) {
    change._id = _sender.nextId();
    _waiting[change._id] = change;
  }

  void _beginPause() {
    _pause.set(pauseAfter(_pauses++), () {
      if (_waiting.isEmpty) _pauses = 0;
      _sender.flush();
    });
  }

  void _endPauses() {
    _pause.clear();
    _pauses = 0;
  }
}
