// The driver of the conformance suite for this library. See ../../conformance/README.md.

import 'dart:async';
import 'dart:convert';
import 'dart:io';
import 'dart:typed_data';

import 'package:posthorn_client/posthorn_client.dart';

typedef Json = Map<String, Object?>;

final class Join {
  StreamSubscription<PosthornEvent>? subscription;
  Values? values;
}

final clients = <Object?, PosthornClient>{};

/// The IDs of the clients with `retryHandlers`.
final retrying = <PosthornClient, Object?>{};
final joins = <Object?, Join>{};
final questions = <Object?, Completer<String?>>{};
int lastQuestion = 0;

Future<void> main() async {
  await for (final line in stdin.transform(utf8.decoder).transform(const LineSplitter())) {
    perform(jsonDecode(line) as Json);
  }
  exit(0);
}

void perform(Json command) {
  final id = command['id'];
  final options = command['options'] as Json? ?? {};
  late final client = clients[command['client']]!;
  late final own = joins[command['join']]!;
  switch (command['do']) {
    case 'connect':
      connect(id, options);
    case 'answer' when command['error'] != null:
      questions.remove(command['question'])?.completeError(command['error']!);
    case 'answer':
      questions.remove(command['question'])?.complete(command['value'] as String?);
    case 'join':
      join(client, id, command['group'] as String, options);
    case 'leave':
      unawaited(own.subscription?.cancel());
      report('ended', command['join'], {});
    case 'values':
      final entries = own.values?.values.entries.map((entry) => {'key': entry.key, 'data': toData(entry.value)});
      report('result', id, {'values': entries?.toList(), 'isComplete': own.values?.isComplete});
    case 'request' || 'send' || 'sendToGroup':
      unawaited(reportResult(id, call(client, command, options)));
    case 'pause':
      client.pause();
    case 'resume':
      client.resume();
    case 'networkChanged':
      client.networkChanged();
    case 'wake':
      client.wake();
    case 'close':
      client.close();
    default:
      throw ArgumentError('unknown command ${command['do']}');
  }
}

void connect(Object? id, Json options) {
  const defaults = PosthornOptions();
  final client = PosthornClient.connectWith(
    () async => (await ask(id, 'url'))!,
    PosthornOptions(
      token: () => ask(id, 'token'),
      positions: options['positions'] as String?,
      onPositions: (positions) => report('positions', id, {'positions': positions}),
      onError: (error) => report('error', id, {'error': toError(error)}),
      pingAfter: toDuration(options['pingAfterMs']) ?? defaults.pingAfter,
      patience: toDuration(options['patienceMs']) ?? defaults.patience,
      frameBytesMax: options['frameBytesMax'] as int? ?? defaults.frameBytesMax,
    ),
  );
  client.states.listen((change) {
    final StateChange(:state, :cause, :connectionId, :userId) = change;
    report('state', id, {'state': state.name, 'cause': toError(cause), 'connectionId': connectionId, 'userId': userId});
  });
  clients[id] = client;
  if (options['retryHandlers'] == true) {
    retrying[client] = id;
    return unawaited(client.handle((event) => store(client, id, event)));
  }
  client.events.listen((event) => onEvent(id, event));
}

Future<void> store(PosthornClient client, Object? id, PosthornEvent event) async {
  onEvent(id, event);
  if (event is Message) await ask(retrying[client], 'store');
}

void join(PosthornClient client, Object? id, String group, Json options) {
  final own = joins[id] = Join();
  void onError(Object error) => report('ended', id, {'error': toError(error)});
  if (retrying.containsKey(client)) {
    return unawaited(client.handleGroup(group, (event) => store(client, id, event)).catchError(onError));
  }
  try {
    final last = options['last'] as int?;
    final events = client.join(
      group,
      last: last,
      after: options['after'] as String?,
      values: options['values'] == true,
    );
    own.subscription = events.listen((event) => onEvent(id, event), onError: onError);
  } on ArgumentError catch (error) {
    onError(error);
  }
}

Future<Object?> call(PosthornClient client, Json command, Json options) async {
  final name = command['name'] as String;
  final data = fromData(command['data'] as Json? ?? {});
  final repeat = options['repeat'] == true;
  final timeout = toDuration(options['timeoutMs']) ?? const Duration(seconds: 30);
  switch (command['do']) {
    case 'request':
      return client.request(name, data, repeat: repeat, timeout: timeout);
    case 'send':
      await client.send(name, data, repeat: repeat, timeout: timeout);
    default:
      final noEcho = options['noEcho'] == true;
      final transient = options['transient'] == true;
      await client.sendToGroup(name, data, noEcho: noEcho, transient: transient, repeat: repeat, timeout: timeout);
  }
  return null;
}

Future<void> reportResult(Object? id, Future<Object?> reply) async {
  try {
    report('result', id, {'data': toData(await reply)});
  } on PosthornException catch (error) {
    report('result', id, {'error': toError(error)});
  }
}

void onEvent(Object? id, PosthornEvent event) {
  final group = event.group;
  switch (event) {
    case Message():
      report('message', id, {
        'data': toData(event.data),
        'dataType': event.dataType?.name,
        'group': group,
        'fromUserId': event.fromUserId,
        'event': event.event,
        'position': event.position,
        'key': event.key,
        if (event.isLast) 'isLast': true,
        if (event.removed) 'removed': true,
      });
    case Reset():
      report('reset', id, {'reason': event.reason.name, 'group': group});
    case Online(:final users, :final count, :final userData):
      report('online', id, {
        'users': users,
        'count': count,
        'group': group,
        if (userData.isNotEmpty) 'userData': userData,
      });
    case Values():
      joins[id]?.values = event;
    case Joined():
      report('joined', id, {});
    case Removed():
      report('removed', id, {'group': group});
  }
}

Future<String?> ask(Object? id, String what) {
  final answer = questions[++lastQuestion] = Completer();
  report('question', id, {'what': what, 'question': lastQuestion});
  return answer.future;
}

void report(String on, Object? id, Json more) {
  stdout.add(utf8.encode('${jsonEncode({'on': on, 'id': id, ...more}..removeWhere((_, value) => value == null))}\n'));
}

Duration? toDuration(Object? milliseconds) => milliseconds is num ? Duration(milliseconds: milliseconds.ceil()) : null;

Object? fromData(Json data) => switch (data['bytes']) {
  final String bytes => base64Decode(bytes),
  _ => data['text'] ?? data['json'],
};

Json? toData(Object? value) => switch (value) {
  null => null,
  Uint8List() => {'bytes': base64Encode(value)},
  String() => {'text': value},
  _ => {'json': value},
};

Json? toError(Object? error) => switch (error) {
  null => null,
  PosthornException(:final code, :final message, :final reason, :final data) => {
    'code': code.words,
    'message': message,
    'reason': ?reason,
    'data': ?toData(data),
  },
  ArgumentError(:final Object? message) => {'message': message},
  FormatException(:final message) => {'message': message},
  TimeoutException(:final message) => {'message': message},
  _ => {'message': '$error'},
};
