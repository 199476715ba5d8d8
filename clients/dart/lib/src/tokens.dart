// Asks the application for tokens.

import 'dart:async';
import 'dart:math';

/// A token that comes too late for its own call answers the newest one. Otherwise, a slow function could never succeed.
final class Tokens {
  Tokens(this._fetch, this._onLogout);

  final FutureOr<String?> Function()? _fetch;
  final void Function() _onLogout;
  late Completer<String> _newest;
  int _calls = 0;
  int _lastWithToken = 0;

  /// Null if the client needs no token. After a logout, the future never completes.
  Future<String?> next() {
    if (_fetch == null) return Future.value();
    _newest = Completer();
    unawaited(_ask(_fetch, ++_calls, _newest));
    return _newest.future;
  }

  Future<void> _ask(FutureOr<String?> Function() fetch, int call, Completer<String> own) async {
    try {
      final token = await Future.microtask(fetch);
      if (token == null) {
        // A logout counts however late it is, unless a later call has had a token.
        if (call > _lastWithToken) _onLogout();
        return;
      }
      if (token.isEmpty) throw ArgumentError('token must return a token or null, not ""');
      _lastWithToken = max(_lastWithToken, call);
      if (!_newest.isCompleted) _newest.complete(token);
    } catch (error, stack) {
      if (!own.isCompleted) own.completeError(error, stack);
    }
  }
}
