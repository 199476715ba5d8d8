// The frames that expect an answer: sends a few at a time, matches the answers, and finds out what a lost socket took.
//
// After a return, nothing is sent until the node has named the frames that it still works on. All answers that it has
// given precede that list. So any other frame has not arrived, unless a node has failed meanwhile.

import 'api.dart';
import 'changes.dart';
import 'connection.dart';
import 'frames.dart';
import 'outgoing.dart';
import 'requests.dart';
import 'timing.dart';

/// By default, a node stops reading at 16 unanswered frames. It would then miss pings and acknowledgements.
const _inFlightMax = 12;

/// Joins and leaves let requests have the other places.
const _changesMax = 8;

/// With one more request of the largest size, the node still reads.
const _charsMax = 256 * 1024;

final class Calls implements Sender {
  Calls(this._connection, this._clock, this._onError);

  final Connection _connection;
  final Clock _clock;
  final void Function(Object error) _onError;
  late final changes = Changes(this, _onError);
  late final requests = Requests(this, _connection, _clock);

  /// The unanswered IDs of this connection, also those for which nothing waits. With the size of a request, or 0.
  final _inFlight = <int, int>{};
  int _lastId = 0;

  /// Set while the client waits for the node's list.
  int? _resumeId;
  int _failovers = 0;
  bool _hasSentData = false;

  /// Whether a request was sent on this connection.
  bool get hasSentData => _hasSentData;

  @override
  int nextId() => ++_lastId;

  /// Joins go first, so that the client gets the messages that its requests cause.
  @override
  void flush() {
    while (_connection.canSend && _resumeId == null && _inFlight.length < _inFlightMax) {
      final sizes = _inFlight.values;
      final change = sizes.where((size) => size == 0).length < _changesMax ? changes.take(_inFlight.keys) : null;
      final next = change ?? (sizes.fold(0, (sum, size) => sum + size) < _charsMax ? requests.take() : null);
      if (next == null) return;
      _hasSentData |= change == null;
      _inFlight[next.id] = change == null ? next.text.length : 0;
      _connection.send(next.text);
    }
  }

  void onOpen({required bool isReturn}) {
    _resumeId = isReturn ? nextId() : null;
    if (isReturn) return _connection.send('{"type":"resume","ackId":$_resumeId}');
    _inFlight.clear();
    _failovers = 0;
    flush();
  }

  void onResumed(Resumed resumed) {
    if (resumed.id != _resumeId) return;
    for (final id in _inFlight.keys.where((id) => !resumed.open.contains('$id')).toList()) {
      _inFlight.remove(id);
      requests.onLost(id, mayHaveRun: resumed.failovers != _failovers);
    }
    _resumeId = null;
    _failovers = resumed.failovers;
    flush();
  }

  void onAnswer(Answer answer) {
    final id = answer.id;
    if (id == null) return;
    if (id == _resumeId) return _connection.renew('the node has no room for its answer');
    requests.onAnswer(id, answer);
    changes.onAnswer(id, answer.error);
    _inFlight.remove(id);
    flush();
  }

  void onEnded(PosthornException cause) {
    requests.onEnded(cause);
    changes.clear();
    _hasSentData = false;
  }
}
