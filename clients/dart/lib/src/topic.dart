// One group, or the user: its position, its joins, and the way of its messages to the application.
//
// Invariants:
//
// * The joins of a group share one membership. Without joins, the client's own stream gets the messages.
// * Messages wait between a leave and its answer. They are passed on if the client stays a member, as by its token.
// * The position to store is before every message and reset that the application has not handled.

import 'dart:collection';

import 'api.dart';
import 'changes.dart';
import 'frames.dart';
import 'latest.dart';
import 'mailbox.dart';
import 'positions.dart';
import 'receipts.dart';

/// Beyond this many waiting messages, the application gets a reset instead.
const _heldMax = 10000;

/// The parts of the client that all topics share.
final class Context {
  Context({required this.changes, required this.own, required this.onHandled});

  final Changes changes;
  final Mailbox own;
  final void Function() onHandled;
}

final class Join {
  Join({required this.last, required this.after, required this.wantsValues});

  final int? last;
  final String? after;
  final bool wantsValues;
  final mailbox = Mailbox();
  bool _isJoined = false;
}

/// The membership on this connection. `asked`: the node may have got a join.
enum _Phase { none, asked, joined, leaving }

final class Topic {
  Topic(this._group, this._context);

  final String? _group;
  final Context _context;
  final _joins = <Join>{};
  final _holds = LinkedList<Hold>();
  String? _position;

  /// The position of an earlier process. It counts until there is another.
  String? stored;
  List<TopicBody> _held = [];
  _Phase _phase = _Phase.none;
  Change? _change;
  int? _last;
  Online? _online;
  Latest? _latest;

  /// The node has reported the end of the membership since the last change was sent.
  bool _hasLeft = false;

  /// The client has been a member, on any connection.
  bool _hasBegun = false;
  bool _hasMessages = false;

  /// The node has shown that this connection is a member.
  bool _isHeard = false;
  bool _wasHeard = false;

  /// The client is a member without a join, for example by its token. So the position outlasts the joins.
  bool _isGiven = false;

  /// The joins are owed a reset, once the client is a member again.
  bool _hasGap = false;

  bool get isInUse => _joins.isNotEmpty || _phase == _Phase.leaving;
  String? get position => _position ?? stored;

  /// Where the messages continue. A join with `last` has chosen its own beginning.
  String? get start => _last == null ? position : _position;

  /// Whether the client's own stream got messages on the last connection that no history keeps.
  bool get hasOwnGap => _wasHeard && _isGiven && _position == null && _joins.isEmpty;

  bool get isGiven => _isGiven;

  String? get positionToStore {
    // A new process has no values, so it needs all of them again.
    if (_latest != null) return null;
    // A leave may have dropped messages.
    if (_phase == _Phase.leaving && _hasBegun && !_isGiven) return null;
    return _holds.isEmpty ? position : _holds.first.position;
  }

  void join(Join join) {
    if (_phase != _Phase.leaving) return _admit(join);
    _joins.add(join);
  }

  void leave(Join join) {
    final wasLast = _joins.remove(join) && _joins.isEmpty;
    join.mailbox.clear(wasLast && _isGiven ? _context.own : null);
    if (!wasLast || _phase == _Phase.leaving) return;
    if (_phase == _Phase.none) return _end();
    _phase = _Phase.leaving;
    _hasGap = false;
    _request(() => {'type': 'leaveGroup'}, (error) {
      final held = error != null || _hasLeft ? _held : <TopicBody>[];
      _held = [];
      // A client that may not leave stays a member.
      _isHeard &= error != null;
      _isGiven = _isHeard;
      _onLeft();
      held.forEach(onBody);
    });
  }

  void onBody(TopicBody body) {
    if (body case Notice(kind: 'left')) return _onRemoved();
    _isHeard = true;
    if (_phase == _Phase.leaving) return _hold(body);
    // Messages can overtake the answer to the join.
    _tellGap();
    switch (body) {
      case Delivery():
        _onDelivery(body);
      case Notice():
        _onNotice(body);
    }
    _position = body.position ?? _position;
    _hasBegun = true;
    _isGiven |= _phase == _Phase.none;
  }

  /// The positions of another user say nothing about this one.
  void onConnected({required bool isOtherUser, required bool isListed}) {
    _isGiven |= isListed;
    _isHeard |= isListed;
    _hasGap |= _hasBegun && (isOtherUser || _position == null) && _joins.isNotEmpty;
    if (isOtherUser) {
      _position = null;
      stored = null;
      _holds.clear();
      _latest?.clear();
    }
    if (_joins.isNotEmpty) return _ask();
    if (_wasHeard && _isGiven && !isListed) _tell(Removed(group: _group));
  }

  /// The connection is over, and its memberships with it.
  void onEnded() {
    _context.changes.cancel(_change);
    _online = null;
    _held = [];
    if (_phase == _Phase.leaving) _onLeft();
    _phase = _Phase.none;
    _wasHeard = _isHeard;
    _isHeard = false;
  }

  /// The position stays, because the application may still handle events.
  void onClosed() {
    _latest?.flush();
    _endJoins(null);
  }

  void _onDelivery(Delivery delivery) {
    _hasMessages = true;
    _keep(delivery);
    _tell(delivery.message, size: delivery.size, receipt: delivery.receipt);
  }

  void _onNotice(Notice notice) {
    if (_keep(notice)) return;
    switch (notice.kind) {
      case 'online' || 'online_unknown':
        _online = notice.online;
        if (_online case final online?) _tell(online, size: notice.size);
      case 'reset':
        _reset(ResetReason.values.asNameMap()[notice.reason] ?? ResetReason.moved);
      case 'joined' when start != null && start != notice.position:
        _reset(ResetReason.moved);
    }
  }

  void _hold(TopicBody body) {
    _held.add(body);
    if (_held.length <= _heldMax) return;
    _held.forEach(_keep);
    _held = [Notice('reset', position: body.position, reason: 'moved')];
  }

  /// True if the frame is about values.
  bool _keep(TopicBody body) {
    Latest latest() => _latest ??= Latest(_tellValues);
    switch (body) {
      case Delivery(message: Message(:final key?)):
        latest().onValue(key, body.message);
      case Notice(reason: 'snapshot'):
        latest().onSnapshot();
      case Notice(kind: 'synced'):
        latest().onSynced();
      default:
        return false;
    }
    return true;
  }

  /// While a change is on its way, its answer decides.
  void _onRemoved() {
    _hasLeft = true;
    _isGiven = false;
    _isHeard = false;
    _held = [];
    if (isInUse && _phase != _Phase.joined) return;
    _latest?.flush();
    if (!isInUse) _tell(Removed(group: _group));
    _end(PosthornException(ErrorCode.rejected, 'the backend has removed the client from $_group', reason: 'Removed'));
  }

  /// Only the first join chooses where the messages begin. The others get a reset if they have asked for more.
  void _admit(Join join) {
    final after = join.wantsValues ? null : join.after;
    final last = join.wantsValues ? 0 : join.last ?? 0;
    final isFirst = _joins.isEmpty;
    if (isFirst && _position == null) {
      _position = after;
      _last = join.last;
    }
    final isMoved = after != null ? after != _position : last > (_hasMessages ? 0 : _last ?? 0);
    _joins.add(join);
    if (isFirst) _ask();
    if (isMoved) join.mailbox.add(Reset(ResetReason.moved, group: _group));
    if (_online case final online?) join.mailbox.add(online);
    if (_phase == _Phase.joined) _confirm(join);
    _latest?.show();
  }

  void _onLeft() {
    final joins = _joins.toList();
    _joins.clear();
    _forget();
    joins.forEach(_admit);
    _latest?.show();
  }

  void _ask() {
    String? after;
    Map<String, Object> frame() {
      _phase = _Phase.asked;
      after = start;
      return {'type': 'joinGroup', 'after': ?after, if (after == null) 'last': ?_last};
    }

    _request(frame, (error) => error == null ? _onAccepted() : _onRejected(error, after));
  }

  void _onAccepted() {
    if (_hasLeft) {
      // The removal may have come after the join.
      _hasGap |= _hasMessages && _position == null;
      return _ask();
    }
    _phase = _Phase.joined;
    _hasBegun = true;
    _tellGap();
    _joins.forEach(_confirm);
  }

  void _onRejected(Failure error, String? after) {
    if (error.name != 'BadRequest' || after == null || !(_hasBegun || after == stored)) {
      _isGiven = _isHeard;
      return _end(PosthornException(ErrorCode.rejected, 'join $_group: ${error.message}', reason: error.name));
    }
    // The group no longer has a history.
    _position = null;
    stored = null;
    _last = null;
    _hasGap = true;
    _ask();
  }

  void _confirm(Join join) {
    if (!join._isJoined) join.mailbox.add(Joined(group: _group));
    join._isJoined = true;
  }

  /// Replaces the change in progress.
  void _request(Map<String, Object> Function() frame, void Function(Failure? error) onAnswer) {
    final change = Change(frame: () => {...frame(), 'group': ?_group}, onAnswer: onAnswer);
    _context.changes.cancel(_change);
    _hasLeft = false;
    _change = change;
    _context.changes.add(change);
  }

  void _end([PosthornException? error]) {
    _endJoins(error);
    _forget();
  }

  void _endJoins(PosthornException? error) {
    _context.changes.cancel(_change);
    for (final join in _joins) {
      join.mailbox.end(error);
    }
    _joins.clear();
  }

  void _forget() {
    _phase = _Phase.none;
    _hasGap = false;
    if (_isGiven) return;
    // A view may join and leave before it gets anything.
    if (_hasBegun) stored = null;
    _position = null;
    _last = null;
    _online = null;
    _latest = null;
    _hasBegun = false;
    _hasMessages = false;
  }

  void _tellGap() {
    if (_hasGap) _reset(ResetReason.reconnected);
    _hasGap = false;
  }

  void _reset(ResetReason reason) => _tell(Reset(reason, group: _group));

  void _tellValues() {
    final latest = _latest;
    if (latest == null || _phase == _Phase.leaving) return;
    if (_joins.isEmpty) _context.own.add(latest.eventFor(_group));
    for (final join in _joins.where((join) => join.wantsValues)) {
      join.mailbox.add(latest.eventFor(_group));
    }
  }

  /// Call it before the position moves past the event.
  void _tell(PosthornEvent event, {int size = 0, Receipt? receipt}) {
    for (final mailbox in _joins.isEmpty ? [_context.own] : _joins.map((join) => join.mailbox)) {
      final hold = event is Message || event is Reset ? Hold(position, receipt, _context.onHandled) : null;
      if (hold != null) _holds.add(hold);
      mailbox.add(event, size: size, hold: hold);
    }
  }
}
