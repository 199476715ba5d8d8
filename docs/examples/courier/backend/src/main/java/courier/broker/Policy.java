package courier.broker;

import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.Set;

/** Says whether a call may be repeated after an attempt whose outcome is unknown, and why. */
enum Policy {
  /** It may not. */
  ONCE,
  /** It only reads. */
  READ,
  /** Its idempotency key makes a second or a late attempt harmless. */
  MESSAGE,
  /** The same, with a key in each publish. */
  BATCH,
  /** As a message, but it needs the answers of all nodes. */
  CHANGE;

  private static final Set<String> MESSAGES = Set.of("Publish", "PostToConnection");
  private static final Set<String> CHANGES =
      Set.of(
          "AddToGroups",
          "RemoveFromGroups",
          "SetTags",
          "CloseConnections",
          "DeleteConnection",
          "DeleteHistory");

  static Policy of(MethodDescriptor<?, ?> method) {
    String name = method.getBareMethodName();
    if (MESSAGES.contains(name)) {
      return MESSAGE;
    }
    if (CHANGES.contains(name)) {
      return CHANGE;
    }
    return name.matches("(Count|Get|List|Read).*") ? READ : ONCE;
  }

  Duration attemptTimeout(Settings settings) {
    return switch (this) {
      case ONCE -> settings.timeout();
      case CHANGE -> settings.changeTimeout();
      case READ, MESSAGE, BATCH -> settings.attemptTimeout();
    };
  }
}
