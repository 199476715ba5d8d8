import 'package:posthorn_client/posthorn_client.dart';

Future<void> main(List<String> arguments) async {
  final client = PosthornClient.connect(arguments.single);
  await for (final event in client.join('order-7')) {
    if (event is Joined) await client.sendToGroup('order-7', {'status': 'on its way'});
    if (event is Reset) print('Messages may be missing: ${event.reason.name}');
    if (event is Message) {
      print(event.data);
      client.close();
    }
  }
}
