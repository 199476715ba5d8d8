package courier.broker;

import com.google.protobuf.Any;
import com.google.protobuf.Empty;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.rpc.ErrorInfo;
import courier.Relay;
import io.grpc.HandlerRegistry;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerMethodDefinition;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.protobuf.StatusProto;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.concurrent.CopyOnWriteArrayList;
import posthorn.v1.GroupServiceOuterClass.PublishBatchRequest;
import posthorn.v1.GroupServiceOuterClass.PublishBatchResponse;
import posthorn.v1.GroupServiceOuterClass.PublishRequest;
import posthorn.v1.GroupServiceOuterClass.PublishResponse;
import posthorn.v1.GroupServiceOuterClass.Reached;

/** The nodes of one failure case. They record each request, and answer it as the script says. */
final class ScriptedNodes implements AutoCloseable {
  /** Empty keeps the fields of any message, as unknown ones. */
  private static final MethodDescriptor.Marshaller<Message> ANY_MESSAGE =
      ProtoUtils.marshaller(Empty.getDefaultInstance());

  private final FailureCase scenario;
  private final Thread caller = Thread.currentThread();
  private final List<Server> servers = new ArrayList<>();
  private final List<Relay> relays = new CopyOnWriteArrayList<>();
  private final List<Request> requests = new CopyOnWriteArrayList<>();

  record Request(int node, int attempt, String key, List<PublishRequest> publishes) {}

  ScriptedNodes(FailureCase scenario) throws IOException {
    this.scenario = scenario;
    for (int node = 0; node < scenario.nodes; node++) {
      Server server =
          NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
              .fallbackHandlerRegistry(new AllMethods(node))
              .build();
      servers.add(server.start());
      relays.add(new Relay(List.of(server.getPort())));
    }
  }

  List<String> addresses() {
    return relays.stream().map(Relay::address).toList();
  }

  List<Request> requests() {
    return List.copyOf(requests);
  }

  @Override
  public void close() throws IOException {
    servers.forEach(Server::shutdownNow);
    for (Relay relay : relays) {
      relay.close();
    }
  }

  private final class AllMethods extends HandlerRegistry {
    private final int node;

    AllMethods(int node) {
      this.node = node;
    }

    @Override
    public ServerMethodDefinition<?, ?> lookupMethod(String name, String authority) {
      MethodDescriptor<Message, Message> method =
          MethodDescriptor.newBuilder(ANY_MESSAGE, ANY_MESSAGE)
              .setType(MethodDescriptor.MethodType.UNARY)
              .setFullMethodName(name)
              .build();
      return ServerMethodDefinition.create(method, this::begin);
    }

    private ServerCall.Listener<Message> begin(ServerCall<Message, Message> call, Metadata head) {
      if (nextStep().fault.equals("too_large")) {
        answer(node, call, head, Empty.getDefaultInstance());
      } else {
        call.request(1);
      }
      return new ServerCall.Listener<>() {
        @Override
        public void onMessage(Message body) {
          answer(node, call, head, body);
        }
      };
    }
  }

  private FailureCase.Step nextStep() {
    int index = requests.size();
    return index < scenario.script.size() ? scenario.script.get(index) : new FailureCase.Step();
  }

  private void answer(int node, ServerCall<Message, Message> call, Metadata head, Message body) {
    FailureCase.Step step = nextStep();
    int attempt = Integer.parseInt(head.get(Node.header("posthorn-attempt")));
    String key = head.get(Node.header("idempotency-key"));
    requests.add(new Request(node, attempt, Objects.toString(key, ""), publishesIn(body)));
    switch (step.fault) {
      case "" -> reply(call, step, publishesIn(body).size());
      case "break" -> relays.get(node).cut();
      case "silence" -> call.request(1);
      case "slow_head", "slow_body" -> call.sendHeaders(new Metadata());
      case "cancel" -> caller.interrupt();
      case "proxy" -> call.close(Status.UNAVAILABLE, new Metadata());
      case "proxy_error" -> call.close(Status.UNKNOWN, new Metadata());
      case "too_large" -> reject(call, Status.Code.INVALID_ARGUMENT, "PAYLOAD_TOO_LARGE", null);
      default -> throw new IllegalArgumentException("unknown fault " + step.fault);
    }
  }

  private List<PublishRequest> publishesIn(Message body) {
    try {
      return switch (scenario.call) {
        case "message" -> List.of(PublishRequest.parseFrom(body.toByteString()));
        case "batch" -> PublishBatchRequest.parseFrom(body.toByteString()).getPublishesList();
        default -> List.of();
      };
    } catch (InvalidProtocolBufferException malformed) {
      throw new UncheckedIOException(malformed);
    }
  }

  private void reply(ServerCall<Message, Message> call, FailureCase.Step step, int publishes) {
    if (step.code != null) {
      Status.Code code = Status.Code.valueOf(step.code.toUpperCase(Locale.ROOT));
      reject(call, code, step.reason, step.pushback);
      return;
    }
    call.sendHeaders(new Metadata());
    call.sendMessage(scenario.call.equals("batch") ? results(step, publishes) : success(step));
    call.close(Status.OK, new Metadata());
  }

  private static Message success(FailureCase.Step step) {
    PublishResponse.Builder reply = PublishResponse.newBuilder();
    if (step.unknownNodes > 0) {
      reply.setReached(Reached.newBuilder().setUnknownNodes(step.unknownNodes));
    }
    if (step.unreachedCells > 0) {
      reply.getReachedBuilder().setUnreachedCells(step.unreachedCells);
    }
    if (step.absentCells > 0) {
      reply.getReachedBuilder().setAbsentCells(step.absentCells);
    }
    return reply.setPosition(step.laterRelease ? "unknown to a post" : "").build();
  }

  private static Message results(FailureCase.Step step, int publishes) {
    PublishBatchResponse.Builder reply = PublishBatchResponse.newBuilder();
    for (int index = 0; index < publishes; index++) {
      FailureCase.Result result =
          step.results == null ? new FailureCase.Result(0, "") : step.results.get(index);
      reply
          .addResultsBuilder()
          .setSequence(index)
          .setCode(result.code())
          .setReason(Objects.toString(result.reason(), ""));
    }
    return reply.build();
  }

  private static void reject(ServerCall<?, ?> call, Status.Code code, String reason, String pause) {
    var status = com.google.rpc.Status.newBuilder().setCode(code.value()).setMessage("scripted");
    if (!reason.isEmpty()) {
      ErrorInfo info = ErrorInfo.newBuilder().setDomain("posthorn").setReason(reason).build();
      status.addDetails(Any.pack(info));
    }
    StatusRuntimeException error = StatusProto.toStatusRuntimeException(status.build());
    if (pause != null) {
      error.getTrailers().put(Node.header("grpc-retry-pushback-ms"), pause);
    }
    call.close(error.getStatus(), error.getTrailers());
  }
}
