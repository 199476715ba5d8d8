package courier.broker;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonPrimitive;
import com.google.gson.JsonSerializer;
import com.google.protobuf.Message;
import io.grpc.MethodDescriptor;
import java.time.Instant;
import java.util.List;
import posthorn.v1.GroupServiceGrpc;
import posthorn.v1.GroupServiceOuterClass.Audience;
import posthorn.v1.GroupServiceOuterClass.PublishRequest;
import posthorn.v1.GroupServiceOuterClass.PublishResponse;

/**
 * Calls the nodes of Posthorn, and repeats a call at another node where that is safe.
 *
 * <p>Copy this package into your backend, and share one instance between all threads. Calls block,
 * and fail with a {@link BrokerException}. To cancel one, interrupt its thread.
 */
public final class Broker implements AutoCloseable {
  private static final JsonSerializer<Instant> ISO_8601 =
      (time, type, context) -> new JsonPrimitive(time.toString());
  private static final Gson JSON =
      new GsonBuilder().registerTypeAdapter(Instant.class, ISO_8601).create();

  private final Settings settings;
  private final List<Node> nodes;

  /** Connects to each node when a call first needs it. */
  public Broker(Settings settings) {
    this.settings = settings;
    this.nodes = settings.nodes().stream().map(address -> new Node(address, settings)).toList();
  }

  /** Begins a request that carries a value as JSON. */
  public static PublishRequest.Builder message(Audience audience, Object value) {
    return PublishRequest.newBuilder().setAudience(audience).setJson(JSON.toJson(value));
  }

  /** Sends a message or sets a value. Each client gets it once, however many attempts it takes. */
  public PublishResponse publish(PublishRequest request) {
    return call(GroupServiceGrpc.getPublishMethod(), request);
  }

  /** Returns a result for each publish, in their order. Each succeeds or fails alone. */
  public List<Batch.Result> publishBatch(List<PublishRequest> requests) {
    int waitMs = requests.stream().mapToInt(PublishRequest::getArrivalWaitMs).max().orElse(0);
    return new Batch(requests).publish(begin(Policy.BATCH, waitMs));
  }

  /** Makes any call without a stream, such as {@code GroupServiceGrpc.getAddToGroupsMethod()}. */
  public <Q extends Message, R extends Message> R call(MethodDescriptor<Q, R> method, Q request) {
    int waitMs = request instanceof PublishRequest publish ? publish.getArrivalWaitMs() : 0;
    Call call = begin(Policy.of(method), waitMs);
    return call.repeat(() -> call.send(method, request));
  }

  @Override
  public void close() {
    nodes.forEach(Node::close);
  }

  private Call begin(Policy policy, int waitMs) {
    return new Call(settings, policy, waitMs, Node.inOrderOfUse(nodes));
  }
}
