import 'dart:io';

import 'package:posthorn_client/posthorn_client.dart';

PosthornClient connectCourier(File store, Future<String?> Function() fetchToken) => PosthornClient.connect(
  'wss://ws.example.com/client/hubs/courier.prod',
  PosthornOptions(
    token: fetchToken,
    positions: store.existsSync() ? store.readAsStringSync() : null,
    onPositions: (text) => File('${store.path}.new').writeAsString(text).then((file) => file.rename(store.path)),
  ),
);

Future<void> saveOffers(PosthornClient client, Future<void> Function(Object? offer) save) async {
  await client.handle((event) async {
    if (event is Message) await save(event.data);
  });
}
