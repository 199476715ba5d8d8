// The application's requests, in the order of its calls.
//
// Invariants:
//
// * A request that may have arrived is sent again only with `repeat`, and then with the same key.
// * Its future completes within its time limit, and it is not sent after that, also if the device has slept.

import 'dart:async';
import 'dart:convert';

import 'api.dart';
import 'arguments.dart';
import 'connection.dart';
import 'frames.dart';
import 'outgoing.dart';
import 'timing.dart';

const _requestsMax = 1000;
const _charsMax = 16 * 1024 * 1024;

/// A request may itself be the reason why its connections end.
const _repetitionsMax = 20;
const _immediateRepetitionsMax = 2;

/// Nodes remember the key of a publish for two minutes.
const _publishAgeMax = Duration(seconds: 100);

/// Returns the members of a request's frame, without its data. Throws an [ArgumentError] if they are invalid.
typedef Header = Map<String, Object> Function(int id);

final class _Request {
  _Request(this.frame, Map<String, Object> header, this.timeout, this.madeAt)
    : isPublish = header['type'] == 'sendToGroup',
      noEcho = header['noEcho'] == true,
      mayRepeat = header.containsKey('idempotencyKey');

  final Outgoing frame;
  final bool isPublish;
  final bool noEcho;
  final bool mayRepeat;
  final Duration timeout;
  final Duration madeAt;
  final reply = Completer<Object?>();
  final deadline = Alarm();

  /// Set while it waits, because the node keeps interrupting it.
  final pause = Alarm();
  Duration? firstSentAt;
  bool isSent = false;

  /// The earlier attempts that may have been performed.
  int repetitions = 0;

  bool get mayHaveRun => isSent || repetitions > 0;

  /// False if the request must fail instead.
  bool repeat() {
    isSent = false;
    return ++repetitions <= _repetitionsMax && mayRepeat;
  }
}

final class Requests {
  Requests(this._sender, this._connection, this._clock);

  final Sender _sender;
  final Connection _connection;
  final Clock _clock;
  final _all = <int, _Request>{};
  int _chars = 0;

  Future<Object?> add(Header headerOf, Object? data, {required bool repeat, required Duration timeout}) {
    final _Request request;
    try {
      if (timeout.isNegative) throw ArgumentError('timeout must not be negative');
      // This may call the application's `toJson`, so it comes first.
      final members = encodeData(data);
      final id = _sender.nextId();
      final header = {...headerOf(id), if (repeat) 'idempotencyKey': _randomKey()};
      final start = jsonEncode(header);
      final frame = Outgoing(id, '${start.substring(0, start.length - 1)},$members}');
      request = _Request(frame, header, timeout, _clock.now());
    } on ArgumentError catch (error) {
      return _notSent('${error.message}');
    }
    if (_connection.isClosed) return _notSent('the client is closed');
    if (_all.length >= _requestsMax || _chars >= _charsMax) return _notSent('too many requests are waiting');
    request.deadline.set(timeout, () {
      _expire(request);
      _sender.flush();
      if (request.isSent && _connection.canSend) _connection.check();
    });
    _all[request.frame.id] = request;
    _chars += request.frame.text.length;
    _sender.flush();
    return request.reply.future;
  }

  Outgoing? take() {
    while (true) {
      final request = _all.values.where((request) => !request.isSent).firstOrNull;
      if (request == null || request.pause.isSet) return null;
      final now = _clock.now();
      final age = now - (request.firstSentAt ??= now);
      if (now - request.madeAt > request.timeout) {
        _expire(request);
      } else if (request.isPublish && request.repetitions > 0 && age > _publishAgeMax) {
        _fail(request, 'it is too late to repeat the message');
      } else {
        request.isSent = true;
        return request.frame;
      }
    }
  }

  /// Catches up with the deadlines that have passed while the device slept.
  void check() {
    final now = _clock.now();
    _all.values.where((request) => now - request.madeAt > request.timeout).toList().forEach(_expire);
    _sender.flush();
  }

  void onAnswer(int id, Answer answer) {
    final request = _all[id];
    if (request == null) return;
    final failure = _failureOf(answer, request);
    final isInterrupted = answer.error?.isInterrupted ?? false;
    if (!isInterrupted || !request.repeat()) return _settle(request, failure, answer.data);
    if (request.repetitions <= _immediateRepetitionsMax) return;
    request.pause.set(pauseAfter(request.repetitions - _immediateRepetitionsMax - 1), _sender.flush);
  }

  /// The node does not have the request.
  void onLost(int id, {required bool mayHaveRun}) {
    final request = _all[id];
    if (request == null) return;
    request.isSent = false;
    if (mayHaveRun && !request.repeat()) _fail(request, 'the node has failed');
  }

  /// The other requests wait for the next connection.
  void onEnded(PosthornException cause) {
    for (final request in _all.values.toList()) {
      // With another connection to leave out, it would be another message.
      final isOver = request.noEcho
          ? request.mayHaveRun
          : request.isSent && (isBadFrame(cause.reason) || !request.repeat());
      if (isOver) _fail(request, cause.message);
    }
  }

  void failAll(String cause) {
    for (final request in _all.values.toList()) {
      _fail(request, cause);
    }
  }

  void _expire(_Request request) => _fail(request, 'no answer within ${request.timeout.inMilliseconds} ms');

  void _fail(_Request request, String cause) {
    _settle(request, PosthornException(request.mayHaveRun ? ErrorCode.outcomeUnknown : ErrorCode.notSent, cause));
  }

  void _settle(_Request request, PosthornException? error, [Object? reply]) {
    request.deadline.clear();
    request.pause.clear();
    _all.remove(request.frame.id);
    _chars -= request.frame.text.length;
    if (error != null) return request.reply.completeError(error);
    request.reply.complete(reply);
  }
}

/// A backend that fails or answers too late may have done its work. So may an earlier attempt.
PosthornException? _failureOf(Answer answer, _Request request) {
  final Answer(:error, :status, :data) = answer;
  final isUnknown = request.repetitions > 0 || error?.name == 'InternalServerError';
  final code = isUnknown ? ErrorCode.outcomeUnknown : ErrorCode.rejected;
  if (status != null) {
    return PosthornException(code, 'the backend has answered with $status', reason: status, data: data);
  }
  return error == null ? null : PosthornException(code, error.message, reason: error.name);
}

Future<Never> _notSent(String cause) => Future.error(PosthornException(ErrorCode.notSent, cause));

String _randomKey() => List.generate(4, (_) => random.nextInt(1 << 32)).join('-');
