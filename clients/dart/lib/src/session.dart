// Puts a client together from its parts, and passes the events of its connection to them.
//
// The parts never wait, and call the application only from microtasks of their own. So the event loop of the isolate
// is the only synchronization that they need.

import 'dart:async';

import 'api.dart';
import 'calls.dart';
import 'connection.dart';
import 'frames.dart';
import 'mailbox.dart';
import 'options.dart';
import 'positions.dart';
import 'refresh.dart';
import 'timing.dart';
import 'tokens.dart';
import 'topic.dart';
import 'topics.dart';
import 'url.dart';

final class Session implements Owner {
  Session(this._url, this._options, Clock clock) {
    connection = Connection(_options, clock, this);
    calls = Calls(connection, clock, onError);
    _tokens = Tokens(_options.token, connection.close);
    _refresh = Refresh(connection, this, clock, _options.patience);
    _topics = Topics(Context(changes: calls.changes, own: _own, onHandled: () => _saver?.onChange()));
    if (_options.onPositions case final write?) _saver = Saver(_toStore, write, onError);
    _restore(_options.positions ?? '');
  }

  final FutureOr<String> Function() _url;
  final PosthornOptions _options;
  late final Connection connection;
  late final Calls calls;
  late final Tokens _tokens;
  late final Refresh _refresh;
  late final Topics _topics;
  Saver? _saver;
  final _own = Mailbox();

  /// The joins that have a reader. Events can still wait in one that has ended.
  final _joins = <Join>{};
  final _watchers = <MultiStreamController<StateChange>>{};
  StateChange _lastChange = const StateChange(ClientState.connecting);

  /// The positions of an earlier process, until the first connection.
  Stored? _stored;
  bool _isStoredCorrupt = false;
  bool _hasConnected = false;
  String? _userId;

  /// The application has ended the last connection itself.
  bool _wasPaused = false;

  String? get userId => _userId;
  Mailbox get mailbox => _own;

  void watch(MultiStreamController<StateChange> watcher) {
    watcher.add(_lastChange);
    if (connection.isClosed) return unawaited(watcher.close());
    _watchers.add(watcher);
    watcher.onCancel = () => _watchers.remove(watcher);
  }

  void read(MultiStreamController<PosthornEvent> reader) {
    if (!_own.hasReader) return _own.attach(reader);
    reader.addError(StateError('events has a listener already: cancel its subscription first'));
    unawaited(reader.close());
  }

  void join(String group, Join join, MultiStreamController<PosthornEvent> reader) {
    if (connection.isClosed) return unawaited(reader.close());
    final topic = _topics.use(group);
    void leave() {
      _joins.remove(join);
      // After a close, the stored position stays before the events that are dropped.
      if (connection.isClosed) return;
      topic.leave(join);
      _saver?.onChange();
    }

    _joins.add(join);
    join.mailbox.attach(reader, onCancel: leave);
    topic.join(join);
  }

  void wake() {
    calls.requests.check();
    connection.check();
    _refresh.check();
  }

  @override
  bool get hasSentData => calls.hasSentData;

  @override
  Future<Uri> url() => Future.microtask(_url).then(parseUrl);

  @override
  Future<String?> token() => _tokens.next();

  @override
  List<String> positions() => _topics.positions();

  @override
  void onConnected(Connected connected) {
    final stored = _stored;
    _stored = null;
    if (stored != null && stored.userId != connected.userId) {
      for (final topic in _topics.all) {
        topic.stored = null;
      }
      // The URL of this connection has named them already.
      return connection.renew('the stored positions belong to another user');
    }
    final isOtherUser = _hasConnected && connected.userId != _userId;
    final hasGap = !_wasPaused || isOtherUser || _topics.all.any((topic) => topic.hasOwnGap);
    if (isOtherUser) _onOtherUser();
    _refresh.plan(connected.expiresIn);
    _topics.onConnected(connected.groups, isOtherUser: isOtherUser);
    if (_hasConnected && hasGap) _own.add(const Reset(ResetReason.reconnected));
    if (!_hasConnected && _isStoredCorrupt) _own.add(const Reset(ResetReason.moved));
    _hasConnected = true;
    _userId = connected.userId;
  }

  @override
  void onOpen({required bool isReturn}) {
    _refresh.check();
    calls.onOpen(isReturn: isReturn);
  }

  @override
  void onBody(Body? body) {
    switch (body) {
      case TopicBody():
        _topics.onBody(body);
      case Answer():
        calls.onAnswer(body);
      case Resumed():
        calls.onResumed(body);
      case TokenAnswer():
        _refresh.onAnswer(body);
      case Connected() || Pong() || null:
        break;
    }
    _saver?.onChange();
  }

  @override
  void onEnded(PosthornException cause) {
    _wasPaused = cause.reason == 'Paused' && connection.state == ClientState.open;
    _saver?.hurry();
    _refresh.plan();
    for (final topic in _topics.all) {
      topic.onEnded();
    }
    calls.onEnded(cause);
  }

  @override
  void onState(PosthornException? cause) {
    _lastChange = StateChange(connection.state, cause: cause, connectionId: connection.id, userId: _userId);
    for (final watcher in _watchers) {
      watcher.add(_lastChange);
      if (connection.isClosed) unawaited(watcher.close());
    }
    if (!connection.isClosed) return;
    calls.requests.failAll('the client is closed');
    for (final topic in _topics.all) {
      topic.onClosed();
    }
    _own.end();
  }

  @override
  void onError(Object error) => scheduleMicrotask(() => (_options.onError ?? print)(error));

  void _onOtherUser() {
    calls.requests.failAll('the user has changed');
    _own.onOtherUser();
    for (final join in _joins) {
      join.mailbox.onOtherUser();
    }
  }

  void _restore(String text) {
    if (text.isEmpty) return;
    try {
      _stored = Stored.parse(text)..positions.forEach((group, position) => _topics.use(group).stored = position);
    } on FormatException catch (error) {
      _isStoredCorrupt = true;
      onError(FormatException('the option positions is corrupt, and ignored: ${error.message}'));
    }
  }

  Stored? _toStore() => _hasConnected ? Stored(_userId, _topics.toStore()) : null;
}
