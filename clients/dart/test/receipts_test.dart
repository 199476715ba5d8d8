// A message that a backend waits for is acknowledged only after the application has handled it.

import 'dart:async';
import 'dart:convert';
import 'dart:io';

import 'package:posthorn_client/posthorn_client.dart';

import 'support.dart';

/// Sends numbered messages, answers requests, and remembers the acknowledgements. Unlike a node, it never waits.
final class Hub {
  final acknowledged = <Object?>[];
  late WebSocket socket;
  int sockets = 0;

  Future<PosthornClient> start([PosthornOptions options = const PosthornOptions()]) async {
    final server = await HttpServer.bind(InternetAddress.loopbackIPv4, 0);
    afterTest(() => server.close(force: true));
    server.listen(_serve);
    final client = connect('ws://127.0.0.1:${server.port}', options);
    await settle(client);
    return client;
  }

  void send(int number, {bool wantsAck = false}) {
    socket.add(jsonEncode({'type': 'message', 'sequenceId': number, 'wantsAck': wantsAck, 'data': number}));
  }

  /// Waits until the client has read all frames, and the hub the client's answers to them.
  Future<void> settle(PosthornClient client) async {
    await client.request('there', null);
    await client.request('back', null);
  }

  Future<void> _serve(HttpRequest request) async {
    final own = socket = await WebSocketTransformer.upgrade(request, protocolSelector: (protocols) => protocols.first);
    sockets++;
    own.add('{"type":"system","event":"connected","connectionId":"a","reconnectionToken":"b","groups":[]}');
    await for (final text in own.cast<String>()) {
      final frame = jsonDecode(text) as Map<String, Object?>;
      if (frame['type'] == 'sequenceAck') acknowledged.add(frame['sequenceId']);
      if (frame['type'] == 'invoke') own.add(jsonEncode({...frame, 'type': 'invokeResponse'}));
      if (frame['type'] == 'resume') {
        own.add(jsonEncode({...frame, 'type': 'resumed', 'open': <String>[], 'failovers': 0}));
      }
    }
  }
}

Future<void> main() async {
  await test('the acknowledgements wait for the body of a loop, also after a return', () async {
    final hub = Hub();
    final client = await hub.start();
    final events = StreamIterator(client.events);
    for (var number = 1; number <= 150; number++) {
      hub.send(number, wantsAck: number == 2);
    }
    await events.moveNext();
    await events.moveNext();
    await hub.settle(client);
    expect(hub.acknowledged, [1]);
    client.networkChanged();
    await hub.settle(client);
    hub.send(2, wantsAck: true);
    await hub.settle(client);
    expect(hub.acknowledged.toSet().toList(), [1]);
    await events.moveNext();
    await until(() => hub.acknowledged.last, 2);
  });

  await test('a message that nobody handles ends the connection with an error, and stays in its stream', () async {
    final hub = Hub();
    final errors = <String>[];
    final options = PosthornOptions(patience: const Duration(seconds: 1), onError: (error) => errors.add('$error'));
    final client = await hub.start(options);
    hub.send(1, wantsAck: true);
    await until(() => hub.sockets, 2);
    expect(errors.single.contains('does not handle its messages'), true);
    final own = Recorder(client.events);
    await until(() => own.seen, [1, 'reconnected']);
    expect(hub.acknowledged, <Object?>[]);
  });

  await test(
    'a handler that is stopped after a failure leaves its message to the next, and first handles it',
    () async {
      final hub = Hub();
      final failed = Completer<void>();
      final client = await hub.start(PosthornOptions(onError: (_) => failed.complete()));
      hub.send(1, wantsAck: true);
      await client.handle((_) => throw StateError('locked'), until: failed.future);
      await hub.settle(client);
      expect(hub.acknowledged, <Object?>[]);
      expect((await client.events.first as Message).data, 1);
      await until(() => hub.acknowledged, [1]);
    },
  );

  await test('a handler that keeps failing ends with its client', () async {
    final hub = Hub();
    late final PosthornClient client;
    client = await hub.start(PosthornOptions(onError: (_) => client.close()));
    hub.send(1, wantsAck: true);
    await client.handle((_) => throw StateError('locked'));
    await until(() => hub.socket.closeCode, 1000);
    expect(hub.acknowledged, <Object?>[]);
  });

  await test('a pause does not acknowledge a message that still waits', () async {
    final hub = Hub();
    final client = await hub.start();
    hub.send(1);
    hub.send(2, wantsAck: true);
    await hub.settle(client);
    client.pause();
    await until(() => hub.socket.closeCode, 1000);
    expect(hub.acknowledged, [1]);
  });

  await test('a message that a full stream has dropped is never acknowledged', () async {
    final hub = Hub();
    final client = await hub.start();
    for (var number = 1; number <= 10001; number++) {
      hub.send(number, wantsAck: number == 2);
    }
    await until(() => hub.sockets, 2);
    final own = Recorder(client.events);
    await until(() => own.seen, ['moved', 10001, 'reconnected']);
    await hub.settle(client);
    expect(hub.acknowledged, [1]);
  });
}
