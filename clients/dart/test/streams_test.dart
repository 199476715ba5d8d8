// Streams, cancellation, isolates and sleep, against a real node. The conformance suite cannot reach these.

import 'dart:async';
import 'dart:io';
import 'dart:isolate';

import 'package:posthorn_client/posthorn_client.dart';
import 'package:posthorn_client/src/mailbox.dart';
import 'package:posthorn_client/src/session.dart';
import 'package:posthorn_client/src/timing.dart';

import 'support.dart';

late final Node node;

Future<void> main() async {
  node = await Node.start();
  await testCancellation();
  await testPositions();
  await testLimits();
  await testOwnStream();
  await testTheEventLoop();
  await node.stop();
}

/// Waits until all that the node has sent so far has arrived.
Future<void> settle(PosthornClient client) => client.request('echo', null);

Future<void> testCancellation() async {
  await test('a join begins with its listener, and the last cancellation leaves', () async {
    final client = connect(node.url);
    final room = client.join('room');
    await settle(client);
    expect(await node.members('room'), 0);
    final first = Recorder(room);
    final second = Recorder(room);
    await second.joined;
    await first.subscription.cancel();
    await node.publish('room', 1);
    await until(() => [first.seen, second.seen], [
      <int>[],
      [1],
    ]);
    await second.subscription.cancel();
    await until(() => node.members('room'), 0);
  });

  await test('a loop that ends leaves, although more messages wait', () async {
    for (final number in [1, 2, 3]) {
      await node.publish('kept-loop', number);
    }
    final client = connect(node.url);
    final own = Recorder(client.events);
    final seen = <Object?>[];
    await for (final event in client.join('kept-loop', last: 3)) {
      if (event is! Message) continue;
      seen.add(event.data);
      await settle(client);
      break;
    }
    await until(() => node.members('kept-loop'), 0);
    expect(
      [seen, own.seen],
      [
        [1],
        <int>[],
      ],
    );
  });

  await test('a close ends each stream after the events that wait in it', () async {
    final client = connect(node.url);
    final room = Recorder(client.join('closing'));
    await room.joined;
    room.subscription.pause();
    await client.sendToGroup('closing', 'last');
    await settle(client);
    client.close();
    room.subscription.resume();
    await room.subscription.asFuture<void>();
    expect(room.seen, ['last']);
    expect([await client.events.length, await client.join('late').length], [0, 0]);
    expect(await client.states.map((change) => change.state.name).toList(), ['closed']);
  });
}

Future<void> testPositions() async {
  await test('the stored position is before the message that a loop is handling, and moves on after a close', () async {
    final texts = <String>[];
    final client = connect(node.url, PosthornOptions(onPositions: texts.add));
    final events = StreamIterator(client.join('kept-slow'));
    await events.moveNext();
    for (final number in [1, 2, 3]) {
      await node.publish('kept-slow', number);
    }
    await events.moveNext();
    await events.moveNext();
    final second = events.current as Message;
    await settle(client);
    client.close();
    await client.states.drain<void>();
    Future<void> expectRest(List<int> rest) async {
      final next = connect(node.url, PosthornOptions(positions: texts.last));
      await until(() => next.state == ClientState.open);
      final room = Recorder(next.join('kept-slow'));
      await until(() => room.seen, rest);
    }

    await expectRest([2, 3]);
    await events.moveNext();
    await until(() => texts.last.contains(second.position!));
    await expectRest([3]);
  });

  await test('a slow store gets one text at a time, and then the newest', () async {
    final texts = <String>[];
    final stored = Completer<void>();
    Future<void> store(String text) {
      texts.add(text);
      return stored.future;
    }

    final client = connect(node.url, PosthornOptions(onPositions: store));
    await until(() => texts.length, 1);
    await Recorder(client.join('kept-store')).joined;
    client.pause();
    await client.states.first;
    expect(texts.length, 1);
    stored.complete();
    await until(() => texts.last.contains('kept-store'));
  });
}

Future<void> testLimits() async {
  await test('a stream holds 10,000 events, then gives a reset, and its stored position stays', () async {
    final texts = <String>[];
    final client = connect(node.url, PosthornOptions(onPositions: texts.add));
    final full = Recorder(client.join('kept-full'));
    final almost = Recorder(client.join('kept-full'));
    await almost.joined;
    await until(() => texts.any((text) => text.contains('kept-full')));
    final before = texts.last;
    full.subscription.pause();
    almost.subscription.pause();
    for (var start = 0; start < 10000; start += 500) {
      await List.generate(500, (index) => client.sendToGroup('kept-full', start + index)).wait;
    }
    await settle(client);
    almost.subscription.resume();
    await node.publish('kept-full', 10000);
    await until(() => almost.seen.length, 10001);
    expect(almost.seen, List.generate(10001, (number) => number));
    expect(texts.last, before);
    full.subscription.resume();
    await until(() => full.seen, ['moved', 10000]);
    await until(() => texts.last != before);
  });

  await test('large messages give each group a reset, and only the newest values wait', () async {
    final mailbox = Mailbox();
    for (final count in [1, 2]) {
      mailbox.add(Values({'count': count}, isComplete: true, group: 'c'));
    }
    for (final group in ['a', 'b', 'a', 'b', 'a']) {
      mailbox.add(Message(0, group: group), size: 16 << 20);
    }
    mailbox.end();
    final events = await Stream.multi(mailbox.attach).toList();
    expect(
      [for (final event in events) '${event.runtimeType} ${event.group}'],
      ['Values c', 'Reset a', 'Reset b', 'Message a'],
    );
    expect((events.first as Values).values, {'count': 2});
  });

  await test('invalid arguments fail at once', () async {
    final client = connect(node.url);
    await errorOf<ArgumentError>(() => connect('ftp://127.0.0.1'));
    await errorOf<ArgumentError>(() => connect(node.url, const PosthornOptions(patience: Duration.zero)));
    await errorOf<ArgumentError>(() => client.join('room', last: -1));
    final cycle = <Object>[];
    for (final data in [
      Object(),
      double.nan,
      {1: 2},
      cycle..add(cycle),
    ]) {
      expect((await errorOf<PosthornException>(() => client.request('echo', data))).code.words, 'not sent');
    }
  });
}

Future<void> testOwnStream() async {
  await test('own events wait for the first listener and for the next, and there is one at a time', () async {
    final client = connect(node.url);
    await settle(client);
    for (final number in [1, 2]) {
      await node.call('POST', 'prod/@connections/${client.connectionId}', number);
    }
    await settle(client);
    expect((await client.events.first as Message).data, 1);
    final own = Recorder(client.events);
    await errorOf<StateError>(() => client.events.first);
    await until(() => own.seen, [2]);
  });

  await test('the own stream takes over the waiting messages of a group that the client stays in', () async {
    final client = connect(node.url);
    final own = Recorder(client.events);
    await settle(client);
    await node.call('PUT', 'prod/@groups/given/connections/${client.connectionId}');
    await node.publish('given', 1);
    await until(() => own.seen, [1]);
    final room = Recorder(client.join('given'));
    await room.joined;
    room.subscription.pause();
    await node.publish('given', 2);
    await settle(client);
    await room.subscription.cancel();
    await until(() => own.seen, [1, 2]);
  });
}

Future<void> testTheEventLoop() async {
  await test('the exception of a listener goes to its zone, and later messages arrive', () async {
    final client = connect(node.url);
    final thrown = <Object>[];
    final events = client.join('throws');
    runZonedGuarded(() => events.listen((event) => throw event), (error, _) => thrown.add(error));
    await until(() => thrown.length, 1);
    await client.sendToGroup('throws', 1);
    await until(() => thrown.whereType<Message>().length, 1);
  });

  await test('a failed send that nothing awaits goes to onError', () async {
    final errors = <Object>[];
    unawaited(connect(node.url, PosthornOptions(onError: errors.add)).send(r'$invalid', null));
    await until(() => errors.whereType<PosthornException>().length, 1);
  });

  await test('an isolate ends by itself after close, also if a handshake hangs', () async {
    final silent = await ServerSocket.bind(InternetAddress.loopbackIPv4, 0);
    afterTest(silent.close);
    silent.listen((socket) => afterTest(socket.destroy));
    final ends = ReceivePort();
    final urls = [node.url, 'ws://127.0.0.1:${silent.port}'];
    await Isolate.spawn(useAndClose, urls, onExit: ends.sendPort, onError: ends.sendPort);
    expect(await ends.first, null);
  });

  await test('a request whose time has ended while the device slept is not sent', () async {
    var slept = Duration.zero;
    final session = Session(() => node.url, const PosthornOptions(), Clock(() => DateTime.now().add(slept)));
    afterTest(session.connection.close);
    Map<String, Object> header(int id) => {'type': 'sendToGroup', 'ackId': id, 'group': 'room'};
    final reply = session.calls.requests.add(header, 1, repeat: false, timeout: const Duration(hours: 1));
    slept = const Duration(hours: 2);
    expect((await errorOf<PosthornException>(() => reply)).message, 'not sent: no answer within 3600000 ms');
  });
}

Future<void> useAndClose(List<String> urls) async {
  const long = Duration(hours: 1);
  final options = PosthornOptions(pingAfter: long, patience: long, onPositions: (_) {});
  final clients = [for (final url in urls) PosthornClient.connect(url, options)];
  clients.last.request('echo', 1, timeout: long).ignore();
  await Recorder(clients.first.join('kept-isolate')).joined;
  for (final client in clients) {
    client.close();
  }
}
