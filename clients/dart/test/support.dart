// Runs tests without a package, and starts a node for them.

import 'dart:async';
import 'dart:convert';
import 'dart:io';

import 'package:posthorn_client/posthorn_client.dart';

const _patience = Duration(seconds: 60);
final _cleanups = <FutureOr<void> Function()>[];

/// An exception that nothing catches also fails the test.
Future<void> test(String name, FutureOr<void> Function() body) async {
  final ended = Completer<bool>();
  void fail(Object error, StackTrace stack) {
    exitCode = 1;
    print('FAILED  $name\n$error\n$stack');
    if (!ended.isCompleted) ended.complete(false);
  }

  runZonedGuarded(() => unawaited(Future.sync(body).timeout(_patience * 2).then((_) => ended.complete(true))), fail);
  if (await ended.future) print('ok      $name');
  while (_cleanups.isNotEmpty) {
    await _cleanups.removeLast()();
  }
}

void afterTest(FutureOr<void> Function() cleanup) => _cleanups.add(cleanup);

/// Compares the JSON forms.
void expect(Object? actual, Object? expected) {
  if (jsonEncode(actual) != jsonEncode(expected)) {
    throw StateError('expected ${jsonEncode(expected)}, but got ${jsonEncode(actual)}');
  }
}

Future<void> until(FutureOr<Object?> Function() read, [Object? expected = true]) async {
  final watch = Stopwatch()..start();
  while (jsonEncode(await read()) != jsonEncode(expected) && watch.elapsed < _patience) {
    await Future<void>.delayed(const Duration(milliseconds: 5));
  }
  expect(await read(), expected);
}

Future<T> errorOf<T extends Object>(FutureOr<Object?> Function() action) async {
  try {
    await action();
  } on T catch (error) {
    return error;
  }
  throw StateError('expected an error of the type $T');
}

/// The client is closed after the test.
PosthornClient connect(String url, [PosthornOptions options = const PosthornOptions()]) {
  final client = PosthornClient.connect(url, options);
  afterTest(client.close);
  return client;
}

/// Listens to a stream, and remembers the data of its messages and the reasons of its resets.
final class Recorder {
  Recorder(Stream<PosthornEvent> events) {
    subscription = events.listen((event) {
      if (event is Joined) _joined.complete();
      if (event is Message) seen.add(event.data);
      if (event is Reset) seen.add(event.reason.name);
    });
  }

  final seen = <Object?>[];
  final _joined = Completer<void>();
  late final StreamSubscription<PosthornEvent> subscription;

  Future<void> get joined => _joined.future;
}

final class Node {
  Node._(this._process, Map<String, Object?> ready) : url = '${ready['client_url']}', _api = '${ready['api']}';

  final Process _process;
  final String _api;

  /// Has a token that may join all groups, and send to them.
  final String url;

  static Future<Node> start() async {
    final binary = Platform.environment['POSTHORN_UNDER_TEST'] ?? (throw StateError('set POSTHORN_UNDER_TEST'));
    // An address of its own, so that its ports are free.
    final place = ['--ip', '127.254.${pid ~/ 250 % 250}.${pid % 250 + 1}', '--base-port', '18080'];
    final process = await Process.start(binary, ['dev', '--json', '--nodes=1', '--api-file=test/api.yaml', ...place]);
    final log = utf8.decodeStream(process.stderr);
    final line = await process.stdout.transform(utf8.decoder).transform(const LineSplitter()).take(1).join();
    if (line.isEmpty) throw StateError('the node has not started: ${await log}');
    return Node._(process, jsonDecode(line) as Map<String, Object?>);
  }

  Future<void> publish(String group, Object data) => call('POST', 'prod/@groups/$group', data);

  Future<int> members(String group) async {
    final audience = {'apiId': 'app', 'stage': 'prod', 'group': group};
    final answer = await call('POST', 'posthorn.v1.GroupService/CountConnections', {'audience': audience});
    return int.parse('${(jsonDecode(answer) as Map<String, Object?>)['connections'] ?? 0}');
  }

  Future<String> call(String method, String path, [Object? body]) async {
    final http = HttpClient();
    final request = await http.openUrl(method, Uri.parse('http://$_api/$path'));
    request.headers.contentType = ContentType.json;
    if (body != null) request.write(jsonEncode(body));
    final response = await request.close();
    final text = await utf8.decodeStream(response);
    http.close();
    return response.statusCode < 300 ? text : throw StateError('$path: ${response.statusCode} $text');
  }

  Future<void> stop() {
    // The second signal ends the drain.
    _process.kill();
    _process.kill(ProcessSignal.sigint);
    return _process.exitCode;
  }
}
