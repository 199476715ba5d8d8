// The latest value of each key of one group. They are kept for as long as the group's position.

import 'api.dart';
import 'timing.dart';

/// Changes within this time share one event, because each event copies the map.
const _batchTime = Duration(milliseconds: 30);
const _timePerKey = Duration(microseconds: 4);

final class Latest {
  Latest(this._onChange);

  final void Function() _onChange;
  final _all = <String, Object?>{};
  final _batch = Alarm();

  /// While the node sends all values: the keys that it has not named yet.
  Set<String>? _unnamed;
  bool _isComplete = false;

  Values eventFor(String? group) => Values(Map.of(_all), isComplete: _isComplete, group: group);

  void onSnapshot() {
    _unnamed = _all.keys.toSet();
    _isComplete = false;
  }

  void onValue(String key, Message message) {
    _unnamed?.remove(key);
    if (message.removed) {
      _all.remove(key);
    } else {
      _all[key] = message.data;
    }
    show();
  }

  void onSynced() {
    final gone = _unnamed;
    if (gone == null) return;
    gone.forEach(_all.remove);
    _unnamed = null;
    _isComplete = true;
    show();
  }

  void clear() {
    _all.clear();
    show();
  }

  void show() {
    if (!_batch.isSet) _batch.set(_batchTime + _timePerKey * _all.length, _onChange);
  }

  /// Shows the last changes now, because the streams are about to end.
  void flush() {
    if (_batch.isSet) _onChange();
    _batch.clear();
  }
}
