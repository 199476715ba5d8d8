// TLS on a socket that the library owns. `SecureSocket` cannot cancel its handshake, so each attempt in a network that
// swallows the answer would leave a socket open.

import 'dart:async';
import 'dart:collection';
import 'dart:io';
import 'dart:typed_data';

/// An `HttpClient` with the default settings, whose `close` also ends a TLS handshake.
HttpClient createHttpClient() {
  // The application's overrides may have certificates, which a connection factory cannot read.
  if (HttpOverrides.current != null) return HttpClient();
  return HttpClient()..connectionFactory = _connect;
}

Future<ConnectionTask<Socket>> _connect(Uri url, String? proxyHost, int? proxyPort) async {
  if (proxyHost != null || !url.isScheme('https')) {
    return Socket.startConnect(proxyHost ?? url.host, proxyPort ?? url.port);
  }
  final task = await RawSocket.startConnect(url.host, url.port);
  final secured = task.socket.then((tcp) async => _TlsSocket(tcp, await RawSecureSocket.secure(tcp, host: url.host)));
  return ConnectionTask.fromSocket<Socket>(secured, () {
    task.cancel();
    task.socket.then((tcp) => tcp.close()).ignore();
  });
}

/// Has the members of `Socket` that `HttpClient` and the transport use.
final class _TlsSocket extends StreamView<Uint8List> implements Socket {
  _TlsSocket(RawSocket tcp, RawSocket tls) : this._(tcp, tls, StreamController());

  _TlsSocket._(this._tcp, this._tls, this._received) : super(_received.stream) {
    _received.onPause = () => _tls.readEventsEnabled = false;
    _received.onResume = () => _tls.readEventsEnabled = true;
    _tls.listen(_onEvent, onError: _onError, onDone: destroy);
  }

  final RawSocket _tcp;
  final RawSocket _tls;
  final StreamController<Uint8List> _received;
  final _unsent = Queue<List<int>>();
  final _done = Completer<void>();

  /// The bytes of the first unsent chunk that are already written.
  int _offset = 0;

  @override
  InternetAddress get address => _tcp.address;

  @override
  int get port => _tcp.port;

  @override
  InternetAddress get remoteAddress => _tcp.remoteAddress;

  @override
  int get remotePort => _tcp.remotePort;

  @override
  Future<void> get done => _done.future;

  @override
  bool setOption(SocketOption option, bool enabled) => _tcp.setOption(option, enabled);

  @override
  void add(List<int> data) {
    if (_done.isCompleted) return;
    _unsent.add(data);
    _write();
  }

  @override
  Future<void> addStream(Stream<List<int>> stream) => stream.forEach(add);

  /// Chunks are written as early as possible anyway.
  @override
  Future<void> flush() async {}

  @override
  Future<void> close() async => destroy();

  @override
  void destroy() {
    if (_done.isCompleted) return;
    _done.complete();
    _tls.close().ignore();
    // TLS would wait until it has written its last bytes.
    _tcp.close().ignore();
    _received.close().ignore();
  }

  @override
  Never noSuchMethod(Invocation invocation) => throw UnsupportedError('${invocation.memberName} of a TLS socket');

  void _onEvent(RawSocketEvent event) {
    if (_done.isCompleted) return;
    switch (event) {
      case RawSocketEvent.read:
        if (_tls.read() case final bytes?) _received.add(bytes);
      case RawSocketEvent.write:
        _write();
      default:
        destroy();
    }
  }

  void _onError(Object error) {
    if (!_done.isCompleted) _received.addError(error);
    destroy();
  }

  void _write() {
    while (_unsent.isNotEmpty) {
      _offset += _tls.write(_unsent.first, _offset);
      if (_offset < _unsent.first.length) break;
      _unsent.removeFirst();
      _offset = 0;
    }
    _tls.writeEventsEnabled = _unsent.isNotEmpty;
  }
}
