package courier.broker;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.Message;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.ArrayDeque;
import java.util.List;
import java.util.Queue;
import java.util.UUID;
import java.util.concurrent.ThreadLocalRandom;
import posthorn.v1.GroupServiceOuterClass.Reached;

/** Makes the attempts of one call. All retries of the package are here. */
final class Call {
  private static final long PAUSE_MS_MAX = 1000;
  /** A failed cell must not hold up the backend. Another node may still have a link to it. */
  private static final int CELL_ATTEMPTS_MAX = 3;

  private final Policy policy;
  /** The time for which the request asks a node to wait. It extends both time limits. */
  private final int waitMs;

  private final Queue<Node> nodes;
  private final Deadline deadline;
  private final String key = UUID.randomUUID().toString();

  private long attemptTimeoutMs;
  private long pauseMs = 20;
  private int attempts;
  private boolean isUnknown;
  private Node node;

  interface Attempt<R> {
    R run() throws Failure;
  }

  Call(Settings settings, Policy policy, int waitMs, List<Node> nodes) {
    this.policy = policy;
    this.waitMs = waitMs;
    this.nodes = new ArrayDeque<>(nodes);
    this.deadline = Deadline.after(settings.timeout().toMillis() + waitMs, MILLISECONDS);
    this.attemptTimeoutMs = policy.attemptTimeout(settings).toMillis();
  }

  /** Makes attempts until one succeeds, one fails for good, or the time is over. */
  <R> R repeat(Attempt<R> attempt) {
    while (true) {
      node = nodes.remove();
      attempts++;
      try {
        return attempt.run();
      } catch (Failure failure) {
        onFailure(failure);
        if (!mayRepeat(failure) || !pause(failure)) {
          throw error(failure, isUnknown);
        }
      }
    }
  }

  /** Sends the request of the current attempt. */
  <Q, R extends Message> R send(MethodDescriptor<Q, R> method, Q request) throws Failure {
    Metadata headers = new Metadata();
    headers.put(Node.header("posthorn-attempt"), Integer.toString(attempts));
    if (policy == Policy.MESSAGE || policy == Policy.CHANGE) {
      // A key in the request takes precedence.
      headers.put(Node.header("idempotency-key"), key);
    }
    Deadline end = deadline.minimum(Deadline.after(attemptTimeoutMs + waitMs, MILLISECONDS));
    R reply = node.send(method, request, headers, end);
    if (policy == Policy.CHANGE && hasUnknownNodes(reply)) {
      Status status = Status.DEADLINE_EXCEEDED.withDescription("some nodes did not answer");
      throw Failure.ofResult(status, "OUTCOME_UNKNOWN");
    }
    return reply;
  }

  BrokerException error(Failure failure, boolean isOutcomeUnknown) {
    BrokerException.Kind kind = isCancelled() ? BrokerException.Kind.CANCELLED : failure.kind();
    return new BrokerException(kind, failure, node.address(), attempts, isOutcomeUnknown);
  }

  private void onFailure(Failure failure) {
    isUnknown |= failure.isUnknown() && policy != Policy.READ;
    if (!failure.isMisdirected()) {
      nodes.add(node);
    }
    if (failure.blamesNode() && !isCancelled()) {
      node.onFailure(failure);
    }
    if (failure.isSilence()) {
      // The cluster may only be slow.
      attemptTimeoutMs *= 2;
    }
  }

  private boolean mayRepeat(Failure failure) {
    boolean isSafe = policy != Policy.ONCE || !failure.isUnknown();
    boolean hasCellFailed =
        failure.reason().equals("CELL_UNREACHABLE") && attempts >= CELL_ATTEMPTS_MAX;
    return failure.isTransient() && isSafe && !hasCellFailed && !nodes.isEmpty();
  }

  /** Returns whether another attempt can follow. */
  private boolean pause(Failure failure) {
    long ownMs = ThreadLocalRandom.current().nextLong(pauseMs / 2, pauseMs);
    long wholeMs = failure.retryAfterMs() + ownMs;
    pauseMs = Math.min(2 * pauseMs, PAUSE_MS_MAX);
    if (isCancelled() || wholeMs >= deadline.timeRemaining(MILLISECONDS)) {
      return false;
    }
    try {
      Thread.sleep(wholeMs);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
    return !isCancelled();
  }

  private static boolean isCancelled() {
    return Thread.currentThread().isInterrupted() || Context.current().isCancelled();
  }

  private static boolean hasUnknownNodes(Message reply) {
    FieldDescriptor field = reply.getDescriptorForType().findFieldByName("reached");
    return field != null && ((Reached) reply.getField(field)).getUnknownNodes() > 0;
  }
}
