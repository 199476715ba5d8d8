// All groups that the client has joined or heard of, and its user.

import 'frames.dart';
import 'topic.dart';

/// A connection is in at most 1,000 groups.
const _groupsMax = 1000;

final class Topics {
  Topics(this._context) : _user = Topic(null, _context);

  final Context _context;

  /// Also gets the messages to the connection and to everyone.
  final Topic _user;

  /// The one that was used last is last.
  final _groups = <String, Topic>{};

  List<Topic> get all => [_user, ..._groups.values];

  /// The topic of a group, or that of the user.
  Topic use(String? group) {
    if (group == null) return _user;
    final known = _groups.remove(group);
    if (known == null && _groups.length >= _groupsMax) _forgetOne();
    return _groups[group] = known ?? Topic(group, _context);
  }

  /// The connection begins in these [groups].
  void onConnected(List<String> groups, {required bool isOtherUser}) {
    final listed = {_user, ...groups.map(use)};
    for (final topic in all) {
      topic.onConnected(isOtherUser: isOtherUser, isListed: listed.contains(topic));
    }
  }

  void onBody(TopicBody body) {
    use(body.group).onBody(body);
    if (body is! Notice || body.reason != 'closed') return;
    // The node no longer knows which groups' messages are missing.
    for (final topic in all.where((topic) => topic.isInUse)) {
      topic.onBody(body);
    }
  }

  /// A URL has room for only some. Groups with joins come last, because a join names its position too.
  List<String> positions() {
    final groups = _groups.values.toList().reversed;
    final topics = [_user, ...groups.where((topic) => !topic.isInUse), ...groups.where((topic) => topic.isInUse)];
    return [for (final topic in topics) ?topic.position];
  }

  /// Groups that a connection begins with come last. The next process then prefers them for its URL.
  Map<String?, String> toStore() => {
    null: ?_user.positionToStore,
    for (final isGiven in [false, true])
      for (final MapEntry(key: group, value: topic) in _groups.entries)
        if (topic.isGiven == isGiven) group: ?topic.positionToStore,
  };

  /// Prefers a group without a position, such as one that was left.
  void _forgetOne() {
    final unused = _groups.entries.where((entry) => !entry.value.isInUse);
    final oldest = unused.where((entry) => entry.value.start == null).firstOrNull ?? unused.firstOrNull;
    _groups.remove(oldest?.key);
  }
}
