// The URL of a hub, in the form that `HttpClient` takes.

const _schemes = {'ws': 'http', 'http': 'http', 'wss': 'https', 'https': 'https'};

/// Its error does not show the text, which may have a secret.
Uri parseUrl(String text) {
  final url = Uri.tryParse(text);
  final scheme = _schemes[url?.scheme];
  if (url == null || scheme == null || url.host.isEmpty) {
    throw ArgumentError('the URL must begin with ws: or wss:, and have a valid host');
  }
  return url.removeFragment().replace(scheme: scheme);
}

/// The positions that the application has put into the URL.
List<String> positionsIn(Uri url) {
  final positions = RegExp('(?:^|&)history_after=([^&]+)').firstMatch(url.query)?[1];
  return positions?.split(RegExp(',|%2C')) ?? [];
}

/// Replaces parameters with the same names, and leaves out empty ones.
Uri withParameters(Uri url, Map<String, String> parameters) {
  final pairs = [
    for (final pair in url.query.split('&'))
      if (pair.isNotEmpty && !parameters.containsKey(pair.split('=').first)) pair,
    for (final MapEntry(:key, :value) in parameters.entries)
      if (value.isNotEmpty) '$key=${Uri.encodeComponent(value)}',
  ];
  return url.replace(query: pairs.join('&'));
}
