// The events, states and errors that applications see.

/// An element of the stream of a join, or of the client's own stream.
sealed class PosthornEvent {
  const PosthornEvent({this.group});

  /// Null if the event is for the user, for the connection or for everyone.
  final String? group;
}

enum DataType { json, text, binary, protobuf }

final class Message extends PosthornEvent {
  const Message(
    this.data, {
    super.group,
    this.dataType,
    this.fromUserId,
    this.event,
    this.position,
    this.isLast = false,
    this.key,
    this.removed = false,
  });

  /// Parsed JSON, a `String` or a `Uint8List`.
  final Object? data;
  final DataType? dataType;

  /// The sender, if a client has sent the message.
  final String? fromUserId;

  /// The name that the publisher has given the message.
  final String? event;

  /// The message's place in its history, if it has one.
  final String? position;

  /// The message ends its history.
  final bool isLast;

  /// The key whose value the message replaces, or removes.
  final String? key;
  final bool removed;

  @override
  String toString() => 'Message($group, $data)';
}

enum ResetReason {
  /// The client has a new connection, and these messages have no history.
  reconnected,

  /// The history no longer has them.
  expired,

  /// The history no longer exists.
  lost,

  /// The messages do not continue where the application expects, for example because its stream was full.
  moved,

  /// The backend has closed the client for good before it got them.
  closed,
}

/// Messages may have been missed. Load the current state from your backend.
final class Reset extends PosthornEvent {
  const Reset(this.reason, {super.group});

  final ResetReason reason;

  @override
  String toString() => 'Reset($group, ${reason.name})';
}

/// The latest value of each key of a group with `keep: latest`.
final class Values extends PosthornEvent {
  const Values(this.values, {required this.isComplete, super.group});

  final Map<String, Object?> values;

  /// False while the node is still sending all values.
  final bool isComplete;

  @override
  String toString() => 'Values($group, $values)';
}

/// The first 1,000 users that are online in a group.
final class Online extends PosthornEvent {
  const Online(this.users, {required this.count, this.userData = const {}, super.group});

  final List<String> users;

  /// The number of all users.
  final int count;

  /// The stage's `presence_data`, by user.
  final Map<String, Map<String, String>> userData;

  @override
  String toString() => 'Online($group, $users)';
}

/// The client is a member. A join gets this once, perhaps after its first messages.
final class Joined extends PosthornEvent {
  const Joined({super.group});

  @override
  String toString() => 'Joined($group)';
}

/// The backend has removed the client from a group without a join. A join ends with an error instead.
final class Removed extends PosthornEvent {
  const Removed({super.group});

  @override
  String toString() => 'Removed($group)';
}

/// `waiting` is the time before the next attempt, or before `resume`. `closed` is final.
enum ClientState { connecting, open, waiting, closed }

/// A state, and the facts about the client at that moment.
final class StateChange {
  const StateChange(this.state, {this.cause, this.connectionId, this.userId});

  final ClientState state;
  final PosthornException? cause;
  final String? connectionId;
  final String? userId;

  @override
  String toString() => [state.name, ?cause?.message].join(': ');
}

enum ErrorCode {
  /// The request has not reached a node. It is safe to repeat it.
  notSent('not sent'),

  /// The node has not performed the request, or the backend has answered with a status of 4xx.
  rejected('rejected'),

  /// The request may have been performed.
  outcomeUnknown('outcome unknown'),

  /// The client has lost its socket, or could not open one.
  disconnected('disconnected');

  const ErrorCode(this.words);

  /// The code as all of Posthorn's libraries write it.
  final String words;
}

final class PosthornException implements Exception {
  PosthornException(this.code, String detail, {this.reason, this.data}) : message = '${code.words}: $detail';

  final ErrorCode code;
  final String message;

  /// A `String` with the error's name, such as `Forbidden`. Or an `int`: the backend's status, or a close code.
  final Object? reason;

  /// The reply of a backend that has rejected a request.
  final Object? data;

  @override
  String toString() => 'PosthornException: $message';
}
