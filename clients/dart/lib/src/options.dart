// The settings of a client.

import 'dart:async';
import 'dart:io';

final class PosthornOptions {
  const PosthornOptions({
    this.token,
    this.positions,
    this.onPositions,
    this.onError,
    this.httpClient,
    this.pingAfter = const Duration(seconds: 15),
    this.patience = const Duration(seconds: 10),
    this.frameBytesMax = 16 * 1024 * 1024,
  });

  /// Returns a current token, for each new connection and each refresh. Null closes the client. After an exception,
  /// the function is called again later.
  final FutureOr<String?> Function()? token;

  /// The last text that [onPositions] got in an earlier process. The client continues its histories there.
  final String? positions;

  /// Stores the positions of the messages that you have handled. The text has no secret. The function is called at
  /// most every 100 ms, and not before its last call has completed.
  final FutureOr<void> Function(String positions)? onPositions;

  /// Gets the errors that have no other receiver. By default, they are printed.
  final void Function(Object error)? onError;

  /// Creates the client for one handshake, for example with your own certificates. The library closes it.
  final HttpClient Function()? httpClient;

  /// The silence after which the client sends a ping.
  final Duration pingAfter;

  /// The time limit for the answer to a ping, for a handshake, and for your functions for the URL and the token.
  final Duration patience;

  /// A larger frame from the node closes the client.
  final int frameBytesMax;
}
