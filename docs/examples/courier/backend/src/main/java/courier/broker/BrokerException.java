package courier.broker;

/** Describes the last attempt of a failed call. */
public final class BrokerException extends RuntimeException {
  private static final long serialVersionUID = 1;

  /** The classes of failures that a backend may want to tell apart. */
  public enum Kind {
    GONE,
    TOO_SLOW,
    INVALID,
    DENIED,
    THROTTLED,
    UNAVAILABLE,
    HISTORY_ENDED,
    POSITION_LOST,
    VALUES_FULL,
    CANCELLED,
    OTHER
  }

  private final Kind kind;
  private final int attempts;
  private final boolean isOutcomeUnknown;

  BrokerException(Kind kind, Failure last, String node, int attempts, boolean isOutcomeUnknown) {
    super(
        "%s: %s (attempt %d, at %s)".formatted(last.reason(), last.getMessage(), attempts, node)
            + (isOutcomeUnknown ? "; the outcome is unknown" : ""),
        last.getCause());
    this.kind = kind;
    this.attempts = attempts;
    this.isOutcomeUnknown = isOutcomeUnknown;
  }

  /** Returns the class of the failure. The message has its details. */
  public Kind kind() {
    return kind;
  }

  /** Returns the number of attempts, including those that reached no node. */
  public int attempts() {
    return attempts;
  }

  /** Says whether the call may have had its effect, or may still have it. If not, it had none. */
  public boolean isOutcomeUnknown() {
    return isOutcomeUnknown;
  }
}
