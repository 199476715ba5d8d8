// The interface between the queues of frames that expect an answer, and their sender.

final class Outgoing {
  Outgoing(this.id, this.text);

  final int id;
  final String text;
}

abstract interface class Sender {
  int nextId();

  /// Takes as many frames from the queues as may be sent now.
  void flush();
}
