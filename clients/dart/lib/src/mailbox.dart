// The events that wait for one reader.
//
// Invariants:
//
// * The reader runs in a microtask of its own, so it never sees the library in the middle of a change.
// * An event is handled once its listener has returned and the subscription is not paused. `await for` pauses it until
//   the body of the loop has ended.
// * A full mailbox replaces its messages with a reset.

import 'dart:async';
import 'dart:collection';

import 'api.dart';
import 'positions.dart';

const _eventsMax = 10000;
const _bytesMax = 64 * 1024 * 1024;

final class _Letter extends LinkedListEntry<_Letter> {
  _Letter(this.event, this.size, this.hold, {this.isForeign = false});

  final PosthornEvent event;
  final int size;
  final Hold? hold;

  /// It was meant for an earlier user.
  bool isForeign;
}

final class Mailbox {
  final _waiting = LinkedList<_Letter>();

  /// The waiting map of each group. A newer one replaces it.
  final _values = <String?, _Letter>{};
  int _bytes = 0;
  MultiStreamController<PosthornEvent>? _reader;

  /// The event that the reader is handling.
  _Letter? _current;
  bool _isScheduled = false;
  bool _hasEnded = false;
  PosthornException? _error;

  bool get hasReader => _reader != null;

  /// Whether the event that the reader is handling was meant for an earlier user.
  bool get isCurrentForeign => _current?.isForeign ?? false;

  /// Memberships outlast the user, so their events still count.
  void onOtherUser() {
    for (final letter in [?_current, ..._waiting]) {
      letter.isForeign = letter.event is! Joined && letter.event is! Removed;
    }
  }

  void attach(MultiStreamController<PosthornEvent> reader, {void Function()? onCancel}) {
    _reader = reader;
    reader.onResume = _schedule;
    reader.onCancel = () {
      _reader = null;
      _onHandled();
      onCancel?.call();
    };
    _schedule();
  }

  /// [hold] is released once the event is handled.
  void add(PosthornEvent event, {int size = 0, Hold? hold, bool isForeign = false}) {
    if (_hasEnded) return;
    if (_waiting.length >= _eventsMax || _bytes >= _bytesMax) _compact();
    _append(_Letter(event, size, hold, isForeign: isForeign));
    _schedule();
  }

  /// The reader has failed to handle its message or reset, so the next reader gets it.
  void putBack() {
    if (_current case final letter?) {
      _waiting.addFirst(letter);
      _bytes += letter.size;
    }
    _current = null;
  }

  /// The stream ends after the waiting events.
  void end([PosthornException? error]) {
    _hasEnded = true;
    _error = error;
    _schedule();
  }

  /// Drops the waiting events. With a [successor], that gets the messages and resets.
  void clear([Mailbox? successor]) {
    while (_waiting.isNotEmpty) {
      final _Letter(:event, :size, :hold, :isForeign) = _remove(_waiting.first);
      if (successor != null && (event is Message || event is Reset)) {
        successor.add(event, size: size, hold: hold, isForeign: isForeign);
      } else {
        hold?.onDropped();
        hold?.release();
      }
    }
  }

  void _schedule() {
    if (_isScheduled) return;
    _isScheduled = true;
    scheduleMicrotask(_deliver);
  }

  void _deliver() {
    _isScheduled = false;
    final reader = _reader;
    while (reader != null && reader == _reader && !reader.isPaused) {
      _onHandled();
      if (_waiting.isEmpty) return _hasEnded ? _finish(reader) : null;
      final letter = _remove(_waiting.first);
      _current = letter;
      reader.addSync(letter.event);
    }
  }

  void _finish(MultiStreamController<PosthornEvent> reader) {
    if (reader.isClosed) return;
    if (_error case final error?) reader.addErrorSync(error);
    reader.closeSync();
  }

  void _onHandled() {
    _current?.hold?.release();
    _current = null;
  }

  /// Keeps the last event of each kind and group, with the first hold.
  void _compact() {
    final kept = <String?, Map<Type, _Letter>>{};
    final order = LinkedList<_Letter>();
    while (_waiting.isNotEmpty) {
      final letter = _remove(_waiting.first);
      letter.hold?.onDropped();
      final group = letter.event.group;
      final event = letter.event is Message ? Reset(ResetReason.moved, group: group) : letter.event;
      final kinds = kept[group] ??= {};
      final older = kinds[event.runtimeType]?..unlink();
      if (older?.hold != null) letter.hold?.release();
      order.add(kinds[event.runtimeType] = _Letter(event, 0, older?.hold ?? letter.hold, isForeign: letter.isForeign));
    }
    while (order.isNotEmpty) {
      _append(order.first..unlink());
    }
    if (_waiting.length < _eventsMax ~/ 2) return;
    // A stream that has had no reader for thousands of groups gets one reset for all.
    clear();
    _append(_Letter(const Reset(ResetReason.moved), 0, null));
  }

  void _append(_Letter letter) {
    if (letter.event case Values(:final group)) {
      if (_values[group] case final older?) _remove(older);
      _values[group] = letter;
    }
    _waiting.add(letter);
    _bytes += letter.size;
  }

  _Letter _remove(_Letter letter) {
    if (letter.event case Values(:final group)) _values.remove(group);
    _bytes -= letter.size;
    return letter..unlink();
  }
}
