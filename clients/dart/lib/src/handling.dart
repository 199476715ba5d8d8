// Passes the events of one mailbox to a handler, and repeats a message or a reset until the handler has succeeded.
//
// A stream cannot do that, because `await for` cancels its subscription in the same way after `break` and an exception.

import 'dart:async';

import 'api.dart';
import 'mailbox.dart';
import 'session.dart';
import 'timing.dart';

final class Handling {
  Handling(this._session, this._mailbox, this._handler);

  final Session _session;
  final Mailbox _mailbox;
  final FutureOr<void> Function(PosthornEvent event) _handler;
  final _ended = Completer<void>();
  late final StreamSubscription<PosthornEvent> _subscription;
  final _pause = Alarm();
  bool _isRunning = false;
  bool _isStopped = false;

  /// [events] reads the mailbox.
  Future<void> run(Stream<PosthornEvent> events, Future<void>? until) {
    _subscription = events.listen(_onEvent, onError: _ended.completeError, onDone: _end, cancelOnError: true);
    final states = Stream.multi(_session.watch).listen(_onState, onDone: _onClosed);
    until?.whenComplete(_stop).ignore();
    return _ended.future.whenComplete(states.cancel);
  }

  void _onEvent(PosthornEvent event) {
    _subscription.pause();
    unawaited(_attempt(event, 0));
  }

  Future<void> _attempt(PosthornEvent event, int failures) async {
    _isRunning = true;
    try {
      if (!_mailbox.isCurrentForeign) await _handler(event);
    } catch (error) {
      _session.onError(error);
      if ((event is Message || event is Reset) && !_mailbox.isCurrentForeign) return _retry(event, failures);
    } finally {
      _isRunning = false;
    }
    if (_isStopped) return _end();
    _subscription.resume();
  }

  void _retry(PosthornEvent event, int failures) {
    if (_isStopped || _session.connection.isClosed) return _giveUp();
    _pause.set(pauseAfter(failures), () => unawaited(_attempt(event, failures + 1)));
  }

  void _stop() {
    _isStopped = true;
    if (_pause.isSet) return _giveUp();
    if (!_isRunning) _end();
  }

  void _onState(StateChange _) {
    if (!_pause.isSet || !_mailbox.isCurrentForeign) return;
    _pause.clear();
    _subscription.resume();
  }

  void _onClosed() {
    if (_pause.isSet) _giveUp();
  }

  void _giveUp() {
    _pause.clear();
    _mailbox.putBack();
    _end();
  }

  void _end() {
    unawaited(_subscription.cancel());
    if (!_ended.isCompleted) _ended.complete();
  }
}
