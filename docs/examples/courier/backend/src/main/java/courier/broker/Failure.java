package courier.broker;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import courier.broker.BrokerException.Kind;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.time.Duration;
import java.util.Set;
import posthorn.v1.BanServiceGrpc;
import posthorn.v1.ConnectionServiceGrpc;
import posthorn.v1.GroupServiceGrpc;

/** The failure of one attempt: whether it may have had its effect, and whether another can help. */
final class Failure extends Exception {
  private static final long serialVersionUID = 1;
  private static final Set<String> INVALID =
      Set.of(
          "UNKNOWN_STAGE",
          "NO_HISTORY",
          "NO_VALUES",
          "NEEDS_ENVELOPE",
          "IDEMPOTENCY_KEY_REUSED",
          "TOO_MANY_GROUPS");

  private final Status.Code code;
  /** Empty if no node has answered. */
  private final String reason;

  private boolean isTransient;
  private boolean isUnknown;
  private boolean isMisdirected;
  private long retryAfterMs;

  private Failure(Status status, String reason) {
    super(status.getDescription(), status.getCause());
    this.code = status.getCode();
    this.reason = reason;
    this.isTransient = canPass(code, reason);
  }

  /** Interprets the error of a request that has not left this process. */
  static Failure ofUnsent(StatusRuntimeException error) {
    return new Failure(error.getStatus(), "");
  }

  /** Interprets the error of a request that may have reached a node. */
  static Failure ofReply(StatusRuntimeException error, MethodDescriptor<?, ?> method) {
    ErrorInfo info = detail(error, ErrorInfo.getDefaultInstance());
    String reason = info.getDomain().equals("posthorn") ? info.getReason() : "";
    Failure failure = new Failure(error.getStatus(), reason);
    failure.isUnknown = failure.mayHaveHadEffect(method.getServiceName());
    var delay = detail(error, RetryInfo.getDefaultInstance()).getRetryDelay();
    failure.retryAfterMs = Duration.ofSeconds(delay.getSeconds(), delay.getNanos()).toMillis();
    failure.applyPushback(error.getTrailers());
    return failure;
  }

  /** Interprets a failure within a reply, such as that of one publish in a batch. */
  static Failure ofResult(Status status, String reason) {
    Failure failure = new Failure(status, reason);
    failure.isUnknown = failure.mayHaveHadEffect(GroupServiceGrpc.SERVICE_NAME);
    return failure;
  }

  /** Describes a failure that only another address can avoid. */
  static Failure ofWrongPort(Status advice) {
    Failure failure = new Failure(advice, "");
    failure.isTransient = true;
    failure.isMisdirected = true;
    failure.isUnknown = failure.code == Status.Code.UNKNOWN;
    return failure;
  }

  String reason() {
    return reason.isEmpty() ? code.name() : reason;
  }

  boolean isTransient() {
    return isTransient;
  }

  boolean isUnknown() {
    return isUnknown;
  }

  boolean isMisdirected() {
    return isMisdirected;
  }

  boolean isSilence() {
    return reason.isEmpty() && code == Status.Code.DEADLINE_EXCEEDED;
  }

  boolean blamesNode() {
    return isTransient && Set.of("", "DRAINING", "NO_QUORUM").contains(reason);
  }

  long retryAfterMs() {
    return retryAfterMs;
  }

  Kind kind() {
    return switch (reason) {
      case "CONNECTION_GONE" -> Kind.GONE;
      case "CLIENT_TOO_SLOW" -> Kind.TOO_SLOW;
      case "THROTTLED", "OVERLOADED" -> Kind.THROTTLED;
      case "HISTORY_ENDED" -> Kind.HISTORY_ENDED;
      case "POSITION_EXPIRED", "HISTORY_LOST" -> Kind.POSITION_LOST;
      case "VALUES_FULL" -> Kind.VALUES_FULL;
      default -> INVALID.contains(reason) ? Kind.INVALID : kindOfCode();
    };
  }

  private Kind kindOfCode() {
    return switch (code) {
      case INVALID_ARGUMENT -> Kind.INVALID;
      case UNAUTHENTICATED, PERMISSION_DENIED -> Kind.DENIED;
      case UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED -> Kind.UNAVAILABLE;
      default -> Kind.OTHER;
    };
  }

  private static boolean canPass(Status.Code code, String reason) {
    return switch (code) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED -> true;
      // gRPC reports a proxy's HTTP status 500 in this way.
      case UNKNOWN -> reason.isEmpty();
      // Not CLIENT_TOO_SLOW, because one slow client must not hold up the backend.
      case RESOURCE_EXHAUSTED -> reason.equals("THROTTLED") || reason.equals("OVERLOADED");
      default -> false;
    };
  }

  private boolean mayHaveHadEffect(String service) {
    return switch (reason) {
      case "NO_QUORUM", "CELL_UNREACHABLE" -> !service.equals(ConnectionServiceGrpc.SERVICE_NAME);
      case "BUSY" -> service.equals(BanServiceGrpc.SERVICE_NAME);
      default -> leavesOutcomeOpen();
    };
  }

  private boolean leavesOutcomeOpen() {
    return switch (code) {
      case UNAVAILABLE -> reason.isEmpty();
      case DEADLINE_EXCEEDED, CANCELLED, INTERNAL, UNKNOWN, DATA_LOSS -> true;
      default -> false;
    };
  }

  /** Follows gRPC's rule: a number is a pause, and any other value forbids another attempt. */
  private void applyPushback(Metadata trailers) {
    String pushback = trailers == null ? null : trailers.get(Node.header("grpc-retry-pushback-ms"));
    if (pushback == null) {
      return;
    }
    if (pushback.matches("\\d{1,10}")) {
      retryAfterMs = Math.max(retryAfterMs, Long.parseLong(pushback));
    } else {
      isTransient = false;
    }
  }

  private static <T extends Message> T detail(StatusRuntimeException error, T absent) {
    try {
      for (Any detail : StatusProto.fromThrowable(error).getDetailsList()) {
        if (detail.isSameTypeAs(absent)) {
          return detail.unpackSameTypeAs(absent);
        }
      }
      return absent;
    } catch (InvalidProtocolBufferException | IllegalArgumentException malformed) {
      return absent;
    }
  }
}
