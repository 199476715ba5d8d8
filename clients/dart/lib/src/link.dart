// One socket to a hub: it notices silence, and acknowledges messages. After it has ended, it calls nothing.

import 'dart:async';
import 'dart:io';
import 'dart:math';
import 'dart:typed_data';

import 'api.dart';
import 'frames.dart';
import 'options.dart';
import 'timing.dart';
import 'transport.dart';

// By default, a node closes a connection with 1,000 unacknowledged messages or 16 MiB.
const _unacknowledgedMax = 100;
const _unacknowledgedBytesMax = 256 * 1024;
const _unacknowledgedTimeMax = Duration(milliseconds: 500);

/// A larger frame gets the time that it takes on the slowest link.
const _smallBytesMax = 32 * 1024;
const _timePerByteMax = Duration(microseconds: 250);

abstract interface class LinkListener {
  /// The highest number that may be acknowledged, once the frames up to [received] have arrived.
  int acknowledgeable(int received);
  void onFrame(Frame frame);
  void onLost(int code, String reason);

  /// The node has sent a frame that is invalid or too large.
  void onUnusable(PosthornException cause);
}

final class Link implements TransportListener {
  Link(Uri url, String? token, this._options, this._clock, this._listener) {
    _transport = Transport(_options, this);
    _awaitAnswer();
    unawaited(_transport.open(url, token));
  }

  final PosthornOptions _options;
  final Clock _clock;
  final LinkListener _listener;
  late final Transport _transport;
  final _silence = Alarm();
  final _acknowledgement = Alarm();

  // Until these times, a large frame may be on its way, to the client and to the node.
  Duration _receivesUntil = Duration.zero;
  Duration _sendsUntil = Duration.zero;
  int _unansweredPings = 0;
  bool _isWaiting = true;
  bool _hasEnded = false;
  int _sequenceId = 0;
  int _acknowledgedId = 0;
  int _unacknowledged = 0;
  int _unacknowledgedBytes = 0;

  void send(String text) {
    _transport.send(text);
    if (text.length <= _smallBytesMax) return;
    final now = _clock.now();
    _sendsUntil = (_sendsUntil > now ? _sendsUntil : now) + _timePerByteMax * text.length;
    // Its answer shows that the frame has arrived.
    _sendPing();
  }

  /// Finds out whether the socket still works. The time limit begins now, however late a timer has fired.
  void ping() {
    if (_isWaiting) return;
    _sendPing();
    _awaitAnswer();
  }

  void acknowledge() {
    _acknowledgement.clear();
    _unacknowledged = 0;
    _unacknowledgedBytes = 0;
    final id = _listener.acknowledgeable(_sequenceId);
    if (id <= _acknowledgedId) return;
    _acknowledgedId = id;
    send('{"type":"sequenceAck","sequenceId":$id}');
  }

  void end(Ending ending) {
    // A backend may wait for it.
    if (ending == Ending.connection) acknowledge();
    _hasEnded = true;
    _silence.clear();
    _acknowledgement.clear();
    _transport.close(ending);
  }

  /// A node also rejects a return with 101, and accepts one without a frame. So only the answer proves success.
  @override
  void onOpen() => _sendPing();

  @override
  void onText(Uint8List text) {
    final frame = Frame.parse(text);
    final nextBytes = frame.nextBytes.clamp(0, _options.frameBytesMax);
    _receivesUntil = nextBytes > 0 ? _clock.now() + _timePerByteMax * nextBytes : Duration.zero;
    if (frame.body is Pong && --_unansweredPings == 0) _sendsUntil = Duration.zero;
    _isWaiting = false;
    _silence.set(_options.pingAfter, ping);
    _listener.onFrame(frame);
    if (frame.sequenceId > 0 && !_hasEnded) _count(frame, text.length);
  }

  @override
  void onLost(int code, String reason) => _listener.onLost(code, reason);

  @override
  void onUnusable(PosthornException cause) => _listener.onUnusable(cause);

  void _awaitAnswer() {
    _isWaiting = true;
    _silence.set(_options.patience, () {
      final now = _clock.now();
      if (now > _receivesUntil && now > _sendsUntil) {
        return onLost(WebSocketStatus.abnormalClosure, 'no answer in time');
      }
      // Shows the node that the client is alive.
      _sendPing();
      _awaitAnswer();
    });
  }

  void _sendPing() {
    _unansweredPings++;
    send('{"type":"ping"}');
  }

  void _count(Frame frame, int bytes) {
    _sequenceId = frame.sequenceId;
    // A repetition needs another acknowledgement.
    _acknowledgedId = min(_acknowledgedId, _sequenceId - 1);
    _unacknowledged++;
    _unacknowledgedBytes += bytes;
    if (frame.wantsAck || _unacknowledged >= _unacknowledgedMax || _unacknowledgedBytes >= _unacknowledgedBytesMax) {
      acknowledge();
    } else if (_unacknowledged == 1) {
      _acknowledgement.set(_unacknowledgedTimeMax, acknowledge);
    }
  }
}
