// The methods that applications call.

import 'dart:async';

import 'api.dart';
import 'arguments.dart';
import 'handling.dart';
import 'options.dart';
import 'requests.dart';
import 'session.dart';
import 'timing.dart';
import 'topic.dart';
import 'url.dart';

const _timeout = Duration(seconds: 30);

/// Stays connected to a hub until [close]. It belongs to the isolate that has created it.
final class PosthornClient {
  /// Connects to a hub, such as `wss://HOST/client/hubs/orders.prod`. Throws an [ArgumentError] if an argument is invalid.
  factory PosthornClient.connect(String url, [PosthornOptions options = const PosthornOptions()]) {
    parseUrl(url);
    return PosthornClient.connectWith(() => url, options);
  }

  /// Calls [url] for each attempt, for example to try several nodes.
  factory PosthornClient.connectWith(
    FutureOr<String> Function() url, [
    PosthornOptions options = const PosthornOptions(),
  ]) {
    if (options.pingAfter <= Duration.zero || options.patience <= Duration.zero || options.frameBytesMax <= 0) {
      throw ArgumentError('pingAfter, patience and frameBytesMax must be positive');
    }
    return PosthornClient._(Session(url, options, Clock()));
  }

  PosthornClient._(this._session);

  final Session _session;

  ClientState get state => _session.connection.state;
  String? get connectionId => _session.connection.id;
  String? get userId => _session.userId;

  /// Gives each listener the current state, and then each change.
  late final Stream<StateChange> states = Stream.multi(_session.watch, isBroadcast: true);

  /// The events for the user, for the connection, for everyone, and of groups without a [join].
  ///
  /// It has one listener at a time. Events wait for the first listener, and for the next.
  late final Stream<PosthornEvent> events = Stream.multi(_session.read);

  /// The events of a group. Each listener joins it, also on each new connection, and leaves when it cancels.
  ///
  /// The messages begin [after] a position, or with the [last] ones of the history. With [values], the stream also has
  /// [Values]. It ends with a [PosthornException] if the join is rejected, or if the backend removes the client.
  Stream<PosthornEvent> join(String group, {int? last, String? after, bool values = false}) {
    checkGroup(group);
    checkStart(after, last);
    return Stream.multi((reader) => _session.join(group, Join(last: last, after: after, wantsValues: values), reader));
  }

  /// Passes [events] to [handler], one at a time, until the client is closed or [until] completes.
  ///
  /// An exception of the handler goes to `onError`. The handler then gets a [Message] or a [Reset] again after a pause.
  /// Until it succeeds, the message is not reported as arrived, the stored position stays, and later events wait.
  /// After a change of the user, it skips the messages that were meant for the earlier one.
  Future<void> handle(FutureOr<void> Function(PosthornEvent event) handler, {Future<void>? until}) =>
      Handling(_session, _session.mailbox, handler).run(events, until);

  /// Like [handle], for the events of a [join]. The client leaves when [until] completes.
  Future<void> handleGroup(
    String group,
    FutureOr<void> Function(PosthornEvent event) handler, {
    int? last,
    String? after,
    Future<void>? until,
  }) {
    checkGroup(group);
    checkStart(after, last);
    final join = Join(last: last, after: after, wantsValues: false);
    final events = Stream<PosthornEvent>.multi((reader) => _session.join(group, join, reader));
    return Handling(_session, join.mailbox, handler).run(events, until);
  }

  /// Sends an event to the route with this name, and returns the reply. Fails with a [PosthornException].
  ///
  /// With [repeat], it is sent again if its node or its connection fails. Your backend then gets the same idempotency
  /// key, and must check it. [timeout] includes the wait for a connection.
  Future<Object?> request(String event, Object? data, {bool repeat = false, Duration timeout = _timeout}) =>
      _session.calls.requests.add(_invocationOf(event), data, repeat: repeat, timeout: timeout);

  /// Like [request], without the reply. You may ignore the future: a failure also goes to `onError`.
  Future<void> send(String event, Object? data, {bool repeat = false, Duration timeout = _timeout}) =>
      _reported(request(event, data, repeat: repeat, timeout: timeout));

  /// Like [send], but to the members of a group. [noEcho] leaves out this connection. [transient] bypasses the history.
  Future<void> sendToGroup(
    String group,
    Object? data, {
    bool noEcho = false,
    bool transient = false,
    bool repeat = false,
    Duration timeout = _timeout,
  }) {
    Map<String, Object> header(int id) {
      checkGroup(group);
      return {'type': 'sendToGroup', 'ackId': id, 'group': group, 'noEcho': noEcho, if (transient) 'transient': true};
    }

    return _reported(_session.calls.requests.add(header, data, repeat: repeat, timeout: timeout));
  }

  /// Checks the socket and all deadlines now, or ends the wait for the next attempt. Call it after the device has slept.
  void wake() => _session.wake();

  /// Ends the connection, and opens none until [resume]. Joins and positions stay.
  void pause() => _session.connection.pause();

  /// Ends a [pause].
  void resume() => _session.connection.resume();

  /// Leaves the socket at once, and returns to the connection with a new one.
  void networkChanged() => _session.connection.onNetworkChanged();

  /// Ends the connection and the requests. The streams end after the events that wait in them.
  void close() => _session.connection.close();

  Future<void> _reported(Future<Object?> reply) {
    final sent = reply.then<void>((_) {});
    unawaited(sent.catchError(_session.onError));
    return sent;
  }
}

Header _invocationOf(String event) => (id) {
  checkEvent(event);
  return {'type': 'invoke', 'target': 'event', 'invocationId': '$id', 'event': event};
};
