// The library's own WebSocket: framing, the handshake and TLS.

import 'dart:async';
import 'dart:convert';
import 'dart:io';
import 'dart:math';
import 'dart:typed_data';

import 'package:posthorn_client/posthorn_client.dart';
import 'package:posthorn_client/src/framing.dart';

import 'support.dart';

Future<void> main() async {
  await testFraming();
  await testHandshake();
}

/// The opcode and the length of each packet.
List<String> read(Iterable<List<int>> chunks, {int bytesMax = 100000}) {
  final reader = PacketReader(bytesMax);
  final packets = chunks.expand((chunk) => reader.read(Uint8List.fromList(chunk)));
  return [for (final packet in packets) '${packet.opcode}:${packet.payload.length}'];
}

Future<void> testFraming() async {
  await test('frames of each length, and fragments around a ping, are read from chunks of any size', () {
    final bytes = [
      ...[0x81, 0],
      ...[0x01, 1, 65, 0x89, 1, 0, 0x00, 0, 0x80, 2, 66, 67],
      ...[0x81, 126, 1, 0, ...Uint8List(256)],
      ...[0x81, 127, 0, 0, 0, 0, 0, 1, 0, 0, ...Uint8List(65536)],
      ...[0x88, 2, 3, 232],
    ];
    for (final size in [1, 2, 3, 7, 1000, bytes.length]) {
      final chunks = [for (var at = 0; at < bytes.length; at += size) bytes.sublist(at, min(at + size, bytes.length))];
      expect(read(chunks), ['1:0', '9:1', '1:3', '1:256', '1:65536', '8:2']);
    }
  });

  await test('a header that announces too much is rejected before its payload', () async {
    expect(
      read([
        [0x81, 3, 1, 2, 3],
      ], bytesMax: 3),
      ['1:3'],
    );
    for (final bytes in [
      [0x81, 4],
      [0x01, 2, 1, 2, 0x80, 2],
      [0x81, 127, ...List.filled(8, 255)],
    ]) {
      await errorOf<TooLarge>(() => read([bytes], bytesMax: 3));
    }
  });

  await test('invalid frames are rejected', () async {
    for (final bytes in [
      [0xc1, 0],
      [0x81, 0x80],
      [0x82, 0],
      [0x80, 0],
      [0x09, 0],
      [0x8b, 0],
      [0x89, 126, 0, 0],
      [1, 0, 1, 0],
    ]) {
      await errorOf<FormatException>(() => read([bytes]));
    }
  });

  await test('random bytes give no other error', () {
    final random = Random(1);
    const likely = [0, 1, 2, 9, 126, 127, 0x80, 0x81, 0x88, 0x89, 255];
    final outcomes = <String>{};
    for (var round = 0; round < 20000; round++) {
      try {
        read(List.generate(3, (_) => List.generate(random.nextInt(8), (_) => likely[random.nextInt(likely.length)])));
        outcomes.add('read');
      } on Exception catch (error) {
        outcomes.add('${error.runtimeType}');
      }
    }
    expect(outcomes.toList()..sort(), ['FormatException', 'TooLarge', 'read']);
  });
}

Future<String> firstCause(PosthornClient client) async =>
    (await client.states.firstWhere((change) => change.cause != null)).cause!.message;

Future<void> testHandshake() async {
  await test('a redirect is not followed, and no error shows the URL', () async {
    final server = await HttpServer.bind(InternetAddress.loopbackIPv4, 0);
    afterTest(() => server.close(force: true));
    server.listen((request) async {
      if (request.uri.path == '/moved') return request.response.redirect(Uri.parse('/cut'));
      (await request.response.detachSocket(writeHeaders: false)).destroy();
    });
    final base = 'ws://127.0.0.1:${server.port}';
    expect(await firstCause(connect('$base/moved')), 'disconnected: 1006 the handshake was answered with 302');
    expect((await firstCause(connect('$base/cut?access_token=secret'))).contains('secret'), false);
  });

  await test('a close from another zone at any step of an attempt throws nothing', () async {
    final server = await ServerSocket.bind(InternetAddress.loopbackIPv4, 0);
    afterTest(server.close);
    server.listen((socket) => socket.destroy());
    final url = 'ws://127.0.0.1:${server.port}';
    final thrown = <String>[];
    for (var steps = 0; steps < 30; steps++) {
      final client = runZonedGuarded(() => connect(url), (error, _) => thrown.add('$error'))!;
      for (var step = 0; step < steps; step++) {
        await Future<void>.value();
      }
      client.close();
    }
    await firstCause(connect(url));
    expect(thrown, <String>[]);
  });

  await test('TLS needs a trusted certificate, and the server of dart:io reads frames of each length', () async {
    final folder = await createCertificate();
    final identity = SecurityContext()
      ..useCertificateChain('$folder/cert')
      ..usePrivateKey('$folder/key');
    final server = await HttpServer.bindSecure(InternetAddress.loopbackIPv4, 0, identity);
    afterTest(() => server.close(force: true));
    server.listen(echo, onError: (_) {});
    final url = 'wss://127.0.0.1:${server.port}/client/hubs/app';
    expect((await firstCause(connect(url))).contains('CERTIFICATE_VERIFY_FAILED'), true);
    final trust = SecurityContext()..setTrustedCertificates('$folder/cert');
    final own = connect(url, PosthornOptions(httpClient: () => HttpClient(context: trust)));
    SecurityContext.defaultContext.setTrustedCertificates('$folder/cert');
    final otherName = connect(url.replaceFirst('127.0.0.1', 'localhost'));
    expect((await firstCause(otherName)).contains('CERTIFICATE_VERIFY_FAILED'), true);
    for (final client in [own, connect(url)]) {
      for (final length in [1, 1000, 100000, 3000000]) {
        expect(await client.request('echo', 'ü' * length) == 'ü' * length, true);
      }
      await errorOf<PosthornException>(() => client.request('bye', null));
      expect(await firstCause(client), 'disconnected: 4001');
    }
  });

  await test('a TLS handshake without an answer leaves no socket open', () async {
    final server = await ServerSocket.bind(InternetAddress.loopbackIPv4, 0);
    afterTest(server.close);
    final open = <Socket>{};
    server.listen((socket) async {
      await socket.handleError((_) {}).forEach((_) => open.add(socket));
      open.remove(socket..destroy());
    });
    final client = connect('wss://127.0.0.1:${server.port}');
    await until(() => open.length, 1);
    client.close();
    await until(() => open.length, 0);
  });
}

Future<String> createCertificate() async {
  final folder = await Directory.systemTemp.createTemp('posthorn-tls-');
  afterTest(() => folder.delete(recursive: true));
  const command =
      'req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=test -addext subjectAltName=IP:127.0.0.1';
  expect((await Process.run('openssl', command.split(' '), workingDirectory: folder.path)).exitCode, 0);
  return folder.path;
}

Future<void> echo(HttpRequest request) async {
  final socket = await WebSocketTransformer.upgrade(request, protocolSelector: (protocols) => protocols.first);
  socket.add('{"type":"system","event":"connected","connectionId":"a","reconnectionToken":"b","groups":[]}');
  await for (final text in socket.cast<String>()) {
    final frame = jsonDecode(text) as Map<String, Object?>;
    if (frame['event'] == 'bye') return unawaited(socket.close(4001));
    if (frame['type'] == 'invoke') socket.add(jsonEncode({...frame, 'type': 'invokeResponse'}));
  }
}
