// One WebSocket on top of `HttpClient`. After `close`, it calls nothing.
//
// The class `WebSocket` of dart:io does not fit. It buffers a frame of any size, cannot drop a dead socket, shows the
// URL with its token in errors, and answers the close code of a drain with an empty Close frame.

import 'dart:async';
import 'dart:convert';
import 'dart:io';
import 'dart:typed_data';

import 'api.dart';
import 'framing.dart';
import 'options.dart';
import 'timing.dart';
import 'tls.dart';

const _subprotocol = 'json.reliable.webpubsub.azure.v1';

/// The time that the last frames get to reach the node.
const _lingerMax = Duration(seconds: 5);

/// The part that ends. The client can return to a connection whose socket has ended.
enum Ending {
  socket(4000),
  connection(1000);

  const Ending(this.closeCode);

  final int closeCode;
}

abstract interface class TransportListener {
  void onOpen();

  /// Throws a [FormatException] if the text is invalid.
  void onText(Uint8List text);
  void onLost(int code, String reason);
  void onUnusable(PosthornException cause);
}

final class Transport {
  Transport(PosthornOptions options, TransportListener this._listener)
    : _http = options.httpClient?.call() ?? createHttpClient(),
      _reader = PacketReader(options.frameBytesMax);

  final HttpClient _http;
  final PacketReader _reader;
  final _linger = Alarm();
  final _zone = Zone.current;
  TransportListener? _listener;
  Socket? _socket;
  bool _isDone = false;

  /// The request of the handshake is sent, so the node may have a connection.
  bool _hasAsked = false;

  Future<void> open(Uri url, String? token) async {
    try {
      final socket = await _upgrade(url, token);
      // The reader gets the same errors.
      socket.done.ignore();
      if (_listener == null && !_linger.isSet) return socket.destroy();
      _socket = socket..listen(_onBytes, onError: _onDone, onDone: _onDone, cancelOnError: true);
      if (_listener == null) return close(Ending.connection);
      _listener?.onOpen();
    } catch (error) {
      _onDone(error);
    } finally {
      _http.close(force: true);
    }
  }

  void send(String text) => _write(Opcode.text, utf8.encode(text));

  /// Does not wait for the node, because that can take minutes on a dead socket.
  void close(Ending ending) {
    _listener = null;
    // The Close frame has to wait for the answer to the handshake.
    final awaitsAnswer = _hasAsked && _socket == null && !_isDone;
    if (awaitsAnswer && ending == Ending.connection) return _linger.set(_lingerMax, _cancelHandshake);
    _cancelHandshake();
    _write(Opcode.close, Uint8List(2)..buffer.asByteData().setUint16(0, ending.closeCode));
    final socket = _socket;
    if (socket == null || _isDone) return;
    if (ending == Ending.socket) return socket.destroy();
    _linger.set(_lingerMax, socket.destroy);
  }

  /// From another zone, `HttpClient` cannot catch the error of the attempt that it cancels.
  void _cancelHandshake() => _zone.run(() => _http.close(force: true));

  /// Only a hub answers with the subprotocol. That replaces `Sec-WebSocket-Accept`, whose hash Dart does not offer.
  Future<Socket> _upgrade(Uri url, String? token) async {
    final request = await _http.getUrl(url);
    // A redirect would take the token to another host.
    request.followRedirects = false;
    request.headers
      ..set('Connection', 'Upgrade')
      ..set('Upgrade', 'websocket')
      ..set('Sec-WebSocket-Version', '13')
      ..set('Sec-WebSocket-Key', base64Encode(List.generate(16, (_) => random.nextInt(256))))
      ..set('Sec-WebSocket-Protocol', [_subprotocol, if (token != null) 'bearer.${_percentEncoded(token)}'].join(', '));
    _hasAsked = true;
    final response = await request.close();
    if (response.statusCode != HttpStatus.switchingProtocols) {
      throw HttpException('the handshake was answered with ${response.statusCode}');
    }
    if (response.headers.value('Sec-WebSocket-Protocol') != _subprotocol) {
      throw const HttpException('the server is not a hub: it has not accepted the subprotocol');
    }
    return response.detachSocket();
  }

  void _onBytes(Uint8List chunk) {
    if (_listener == null) return;
    try {
      for (final packet in _reader.read(chunk)) {
        _onPacket(packet);
        if (_listener == null) return;
      }
    } on TooLarge {
      _reject('the node has sent a frame above frameBytesMax', 'FrameTooLarge');
    } on FormatException catch (error) {
      _reject('the node has sent an invalid frame: ${error.message}', 'InvalidFrame');
    }
  }

  void _onPacket(Packet packet) {
    final payload = packet.payload;
    switch (packet.opcode) {
      case Opcode.text:
        _listener?.onText(payload);
      case Opcode.ping:
        _write(Opcode.pong, payload);
      case Opcode.close when payload.length < 2:
        _listener?.onLost(WebSocketStatus.noStatusReceived, '');
      case Opcode.close:
        final reason = utf8.decode(payload.sublist(2), allowMalformed: true);
        _listener?.onLost(ByteData.sublistView(payload).getUint16(0), reason);
    }
  }

  void _reject(String message, String reason) {
    _listener?.onUnusable(PosthornException(ErrorCode.disconnected, message, reason: reason));
  }

  void _onDone([Object? error]) {
    _isDone = true;
    _linger.clear();
    _socket?.destroy();
    // The whole text of an `HttpException` has the URL.
    _listener?.onLost(WebSocketStatus.abnormalClosure, error is HttpException ? error.message : '${error ?? ''}');
  }

  void _write(int opcode, Uint8List payload) {
    if (!_isDone) _socket?.add(Packet(opcode, payload).encode());
  }
}

/// `encodeComponent` keeps parentheses, which a subprotocol must not have.
String _percentEncoded(String token) => Uri.encodeComponent(token).replaceAll('(', '%28').replaceAll(')', '%29');
