/// Connects to a hub of Posthorn, and stays connected. Begin with [PosthornClient].
library;

export 'src/api.dart';
export 'src/client.dart';
export 'src/options.dart';
