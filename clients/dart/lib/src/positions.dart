// The positions that outlive the process. The application stores them as one text, and gives that to its next client.
//
// The text never has the reconnection token. A new process numbers its requests from 1, so it must not return to an old
// connection.

import 'dart:async';
import 'dart:collection';
import 'dart:convert';

import 'arguments.dart';
import 'frames.dart';
import 'receipts.dart';
import 'timing.dart';

/// Changes within this time after a call share the next one.
const _interval = Duration(milliseconds: 100);

final class Stored {
  Stored(this.userId, this.positions);

  /// Throws a [FormatException] if the text is corrupt.
  factory Stored.parse(String text) {
    final members = Members(jsonDecode(text));
    if (!members.names.contains('userId')) throw const FormatException('userId is missing');
    final positions = <String?, String>{};
    for (final entry in members.list<Object?>('positions').map(Members.new)) {
      final group = entry.optional<String>('group');
      final position = entry.need<String>('position');
      if (group != null && !isGroup(group)) throw const FormatException('a group is invalid');
      if (!isPosition(position)) throw const FormatException('a position is invalid');
      positions[group] = position;
    }
    return Stored(members.optional('userId'), positions);
  }

  final String? userId;

  /// By group. That of the user's own history is null.
  final Map<String?, String> positions;

  String encode() => jsonEncode({
    'userId': userId,
    'positions': [
      for (final MapEntry(:key, :value) in positions.entries) {'group': key, 'position': value},
    ],
  });
}

/// Keeps the stored position, and perhaps the acknowledgements, before an event that the application has not handled.
final class Hold extends LinkedListEntry<Hold> {
  Hold(this.position, this._receipt, this._onRelease) {
    _receipt?.addReader();
  }

  final String? position;
  Receipt? _receipt;
  final void Function() _onRelease;

  /// The application will never get the event.
  void onDropped() {
    _receipt?.onDropped();
    _receipt = null;
  }

  void release() {
    list?.remove(this);
    _receipt?.onHandled();
    _onRelease();
  }
}

/// Passes the text to the application when it has changed, one call at a time.
final class Saver {
  Saver(this._read, this._write, this._onError);

  /// Returns null while there is nothing to store.
  final Stored? Function() _read;
  final FutureOr<void> Function(String text) _write;
  final void Function(Object error) _onError;
  final _rest = Alarm();
  String? _text;
  bool _isDue = false;
  bool _isSaving = false;

  /// The positions may have changed.
  void onChange() {
    _isDue = true;
    _saveIfDue();
  }

  /// The process may end soon.
  void hurry() {
    _rest.clear();
    onChange();
  }

  void _saveIfDue() {
    if (!_isDue || _isSaving || _rest.isSet) return;
    _isSaving = true;
    _rest.set(_interval, _saveIfDue);
    // The readers that are due come first.
    scheduleMicrotask(_save);
  }

  Future<void> _save() async {
    _isDue = false;
    final text = _read()?.encode();
    try {
      if (text != null && text != _text) await _write(text);
      _text = text;
    } catch (error) {
      _onError(error);
    }
    _isSaving = false;
    _saveIfDue();
  }
}
