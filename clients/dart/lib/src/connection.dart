// Keeps a connection to a hub: returns to it after a lost socket, and opens a new one if it has ended.
//
// Invariants:
//
// * Only `_dial` opens sockets, and there is at most one.
// * No token is stored. Each new connection asks the application for one.
// * Each numbered message is passed on once, and acknowledged only after that.
// * A paused client has no connection, no socket and no timer.

import 'dart:async';
import 'dart:io';
import 'dart:math';

import 'api.dart';
import 'frames.dart';
import 'link.dart';
import 'options.dart';
import 'receipts.dart';
import 'timing.dart';
import 'transport.dart';
import 'url.dart';

/// A socket that ends sooner counts as a failed attempt.
const _stableMin = Duration(seconds: 1);
const _positionsMax = 100;
const _shortOutageFailuresMax = 6;

/// Whether a close code is for a frame that is invalid or too large.
bool isBadFrame(Object? code) => const {1002, 1003, 1007, 1009}.contains(code);

/// 4410 is a node's own code, for a close that could not wait for all messages.
bool _isByBackend(int code) => code == 1000 || (code >= 3000 && code != 4410);

abstract interface class Owner {
  /// Whether the application's data may be the reason for a close.
  bool get hasSentData;
  Future<Uri> url();

  /// Null if the client needs no token.
  Future<String?> token();

  /// The most important first.
  List<String> positions();
  void onConnected(Connected connected);

  /// Follows `onConnected`, and each return.
  void onOpen({required bool isReturn});
  void onBody(Body? body);

  /// The connection is over, and the next one is new.
  void onEnded(PosthornException cause);
  void onState(PosthornException? cause);
  void onError(Object error);
}

final class Connection implements LinkListener {
  Connection(this._options, this._clock, this._owner) {
    // The application first gets its client, and joins groups whose positions belong in the URL.
    scheduleMicrotask(() {
      if (_attempt == 0) _dial();
    });
  }

  final PosthornOptions _options;
  final Clock _clock;
  final Owner _owner;
  final _alarm = Alarm();
  late final _receipts = Receipts(
    _options.patience,
    onHandled: () => _link?.acknowledge(),
    onDropped: () => renew('a full stream has dropped a message that a backend waits for'),
    onStuck: () => onUnusable(_disconnected('the application does not handle its messages')),
  );
  ClientState _state = ClientState.connecting;

  /// The first frame of the connection, as long as the client may return to it.
  Connected? _connected;
  Link? _link;

  /// Changes when an attempt is given up, so that its late results are ignored.
  int _attempt = 0;
  int _failures = 0;
  Duration _openedAt = Duration.zero;
  int _sequenceId = 0;
  bool _isPaused = false;

  ClientState get state => _state;
  String? get id => _connected?.connectionId;
  bool get canSend => _state == ClientState.open && _link != null;
  bool get isClosed => _state == ClientState.closed;

  void send(String text) => _link?.send(text);

  /// Something suggests that the socket is dead, or that the network is back.
  void check() {
    if (_state == ClientState.open) return _link?.ping();
    // If the connection has ended meanwhile, the return fails. No long pause may follow that.
    _failures = min(_failures, 1);
    if (_state == ClientState.waiting) _dial();
  }

  /// The socket belongs to a network that is gone, so a ping would only waste time.
  void onNetworkChanged() {
    if (isClosed) return;
    _failures = 0;
    _drop(Ending.socket, _disconnected('the network has changed'));
    _dial();
  }

  void pause() {
    if (isClosed || _isPaused) return;
    final cause = _disconnected('the client is paused', 'Paused');
    _isPaused = true;
    _drop(Ending.connection, cause);
    // The cause is new, even if the state is not.
    _state = ClientState.waiting;
    _owner.onState(cause);
  }

  void resume() {
    if (!_isPaused) return;
    _isPaused = false;
    onNetworkChanged();
  }

  /// Ends the connection, and opens a new one.
  void renew(String reason) => _retry(Ending.connection, _disconnected(reason));

  void close([PosthornException? cause]) {
    if (isClosed) return;
    _drop(Ending.connection, cause ?? _disconnected('the client was closed'));
    _setState(ClientState.closed, cause);
  }

  @override
  int acknowledgeable(int received) => _receipts.limit(received);

  @override
  void onFrame(Frame frame) {
    final body = frame.body;
    final isReturn = _connected != null;
    if (body is Connected && !isReturn) {
      _connected = body;
      _sequenceId = 0;
      _owner.onConnected(body);
    }
    // The owner may have ended the connection.
    if (_connected == null) return;
    if (_state != ClientState.open) {
      _openedAt = _clock.now();
      _setState(ClientState.open);
      _owner.onOpen(isReturn: isReturn);
    }
    if (frame.sequenceId > 0) {
      if (frame.sequenceId <= _sequenceId) return;
      _sequenceId = frame.sequenceId;
      if (frame.wantsAck && body is Delivery) body.receipt = _receipts.create(_sequenceId);
    }
    _owner.onBody(body);
  }

  @override
  void onLost(int code, String reason) {
    final cause = _disconnected('$code $reason'.trim(), code);
    final isBad = isBadFrame(code);
    final isOver = code == WebSocketStatus.policyViolation;
    // A node has answered, so the outage is over.
    if (isOver && _failures > _shortOutageFailuresMax) _failures = 3;
    // Data is not sent again after a bad frame. Any other frame would be, and would end the next connection too.
    if (_isByBackend(code) || (isBad && !_owner.hasSentData)) {
      close(cause);
    } else {
      _retry(isBad || isOver ? Ending.connection : Ending.socket, cause);
    }
    if (isBad) _owner.onError(cause);
  }

  /// After a return, the node would send the frame again. A large message would also come again from its history.
  @override
  void onUnusable(PosthornException cause) {
    if (cause.reason == 'FrameTooLarge') {
      close(cause);
    } else {
      _retry(Ending.connection, cause);
    }
    _owner.onError(cause);
  }

  void _dial() {
    if (_isPaused) return;
    final attempt = ++_attempt;
    void fail(Object error) {
      if (attempt != _attempt) return;
      _retry(Ending.socket, _disconnected('$error'));
      _owner.onError(error);
    }

    _alarm.set(_options.patience, () => fail(TimeoutException('the function url or token has not returned in time')));
    _setState(ClientState.connecting);
    unawaited(_open(attempt).catchError(fail));
  }

  Future<void> _open(int attempt) async {
    final url = await _owner.url();
    if (attempt != _attempt) return;
    final token = _connected == null ? await _owner.token() : null;
    if (attempt != _attempt) return;
    _link = Link(withParameters(url, _parameters(url)), token, _options, _clock, this);
    _alarm.clear();
  }

  Map<String, String> _parameters(Uri url) {
    if (_connected case Connected(:final connectionId, :final reconnectionToken)) {
      return {'awps_connection_id': connectionId, 'awps_reconnection_token': reconnectionToken};
    }
    // Of two positions in one history, the first counts.
    final positions = [..._owner.positions(), ...positionsIn(url)].take(_positionsMax);
    return {'notices': 'joined', 'posthorn_extensions': '1', 'history_after': positions.join(',')};
  }

  void _retry(Ending ending, PosthornException cause) {
    if (_state == ClientState.open && _clock.now() - _openedAt > _stableMin) _failures = 0;
    _drop(ending, cause);
    final failures = _failures++;
    if (_connected != null && failures == 0) return _dial();
    _alarm.set(pauseAfter(max(failures - 1, 0)), _dial);
    _setState(ClientState.waiting, cause);
  }

  void _drop(Ending ending, PosthornException cause) {
    _attempt++;
    _alarm.clear();
    // Without its first frame, the client could not return to a connection.
    _link?.end(_connected == null ? Ending.connection : ending);
    _link = null;
    if (ending == Ending.socket || _connected == null) return;
    _connected = null;
    _receipts.clear();
    _owner.onEnded(cause);
  }

  void _setState(ClientState state, [PosthornException? cause]) {
    if (state == _state) return;
    _state = state;
    _owner.onState(cause);
  }
}

PosthornException _disconnected(String detail, [Object? reason]) =>
    PosthornException(ErrorCode.disconnected, detail, reason: reason);
