// The messages whose acknowledgement a backend waits for. It must not get one before the application has handled the
// message, because it would then send no push notification.

import 'dart:async';

import 'timing.dart';

/// A message that its readers still have to handle.
final class Receipt {
  Receipt._(this._sequenceId, this._all);

  final int _sequenceId;
  final Receipts _all;
  int _readers = 0;

  void addReader() {
    _readers++;
    _all._open.add(this);
    _all._watch();
  }

  void onHandled() {
    if (--_readers > 0 || !_all._open.remove(this)) return;
    _all._alarm.clear();
    _all._watch();
    _all._onHandled();
  }

  /// Any later acknowledgement would cover this message too, so the connection must end.
  void onDropped() => scheduleMicrotask(() {
    if (_all._open.contains(this)) _all._onDropped();
  });
}

final class Receipts {
  Receipts(
    this._patience, {
    required void Function() onHandled,
    required void Function() onDropped,
    required void Function() onStuck,
  }) : _onHandled = onHandled,
       _onDropped = onDropped,
       _onStuck = onStuck;

  /// By default, a backend waits at most this many times the patience.
  static const _handlingPatiences = 3;

  final Duration _patience;
  final _alarm = Alarm();
  final void Function() _onStuck;
  final void Function() _onHandled;
  final void Function() _onDropped;

  /// Those of this connection, in the order of their numbers.
  final _open = <Receipt>{};

  Receipt create(int sequenceId) => Receipt._(sequenceId, this);

  /// The highest number that may be acknowledged, once the frames up to [received] have arrived.
  int limit(int received) => _open.isEmpty ? received : received.clamp(0, _open.first._sequenceId - 1);

  void clear() {
    _open.clear();
    _alarm.clear();
  }

  /// A node stops sending histories to a client that acknowledges nothing.
  void _watch() {
    if (_open.isNotEmpty && !_alarm.isSet) _alarm.set(_patience * _handlingPatiences, _onStuck);
  }
}
