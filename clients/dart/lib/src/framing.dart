// The framing of WebSocket (RFC 6455) for a client, without extensions.

import 'dart:typed_data';

import 'timing.dart';

abstract final class Opcode {
  static const continuation = 0;
  static const text = 1;
  static const close = 8;
  static const ping = 9;
  static const pong = 10;
}

const _finalBit = 0x80;
const _maskBit = 0x80;
const _reservedBits = 0x70;

// A length above the first is replaced by one of the others, and follows in two or eight bytes.
const _shortLengthMax = 125;
const _twoBytesFollow = 126;
const _eightBytesFollow = 127;

/// A whole text message, or a control frame.
final class Packet {
  Packet(this.opcode, this.payload);

  final int opcode;
  final Uint8List payload;

  Uint8List encode() {
    final length = payload.length;
    final bytes = BytesBuilder(copy: false)..addByte(_finalBit | opcode);
    if (length <= _shortLengthMax) {
      bytes.addByte(_maskBit | length);
    } else if (length <= 0xffff) {
      bytes.addByte(_maskBit | _twoBytesFollow);
      bytes.add(Uint8List(2)..buffer.asByteData().setUint16(0, length));
    } else {
      bytes.addByte(_maskBit | _eightBytesFollow);
      bytes.add(Uint8List(8)..buffer.asByteData().setUint64(0, length));
    }
    final mask = Uint8List(4)..buffer.asByteData().setUint32(0, random.nextInt(1 << 32));
    final masked = Uint8List(length);
    for (var index = 0; index < length; index++) {
      masked[index] = payload[index] ^ mask[index & 3];
    }
    bytes.add(mask);
    bytes.add(masked);
    return bytes.takeBytes();
  }
}

final class TooLarge implements Exception {}

/// Splits a stream of bytes into packets.
final class PacketReader {
  PacketReader(this._bytesMax);

  final int _bytesMax;
  final _unread = BytesBuilder();
  final _fragments = BytesBuilder();
  bool _isFragmented = false;

  /// The number of unread bytes that the next step needs.
  int _needed = 2;

  /// Throws a [FormatException], or [TooLarge] as soon as a header announces too much.
  Iterable<Packet> read(Uint8List chunk) sync* {
    _unread.add(chunk);
    if (_unread.length < _needed) return;
    var rest = _unread.takeBytes();
    while ((_needed = _sizeOfFirst(rest)) <= rest.length) {
      final packet = _assemble(rest[0], Uint8List.sublistView(rest, _headerSize(rest), _needed));
      rest = Uint8List.sublistView(rest, _needed);
      if (packet != null) yield packet;
    }
    _unread.add(rest);
  }

  /// The size of the first frame, or of its header while that is incomplete.
  int _sizeOfFirst(Uint8List bytes) {
    if (bytes.length < 2) return 2;
    if (bytes[0] & _reservedBits != 0 || bytes[1] & _maskBit != 0) {
      throw const FormatException('it has a reserved bit or a mask');
    }
    final headerSize = _headerSize(bytes);
    if (bytes.length < headerSize) return headerSize;
    final length = switch (bytes[1]) {
      _twoBytesFollow => ByteData.sublistView(bytes).getUint16(2),
      _eightBytesFollow => ByteData.sublistView(bytes).getInt64(2),
      final short => short,
    };
    if (bytes[0] & Opcode.close != 0) {
      if (bytes[1] > _shortLengthMax) throw const FormatException('it is too long for a control frame');
    } else if (length < 0 || length > _bytesMax - _fragments.length) {
      throw TooLarge();
    }
    return headerSize + length;
  }

  int _headerSize(Uint8List bytes) => switch (bytes[1]) {
    _twoBytesFollow => 4,
    _eightBytesFollow => 10,
    _ => 2,
  };

  /// Null until the last fragment of a message.
  Packet? _assemble(int firstByte, Uint8List payload) {
    final opcode = firstByte & ~_finalBit;
    final isFinal = firstByte & _finalBit != 0;
    if (isFinal && opcode >= Opcode.close && opcode <= Opcode.pong) return Packet(opcode, payload);
    if (opcode != (_isFragmented ? Opcode.continuation : Opcode.text)) {
      throw FormatException('it has the unexpected opcode $opcode');
    }
    if (isFinal && !_isFragmented) return Packet(Opcode.text, payload);
    _fragments.add(payload);
    _isFragmented = !isFinal;
    return isFinal ? Packet(Opcode.text, _fragments.takeBytes()) : null;
  }
}
