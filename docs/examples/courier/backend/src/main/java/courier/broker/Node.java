package courier.broker;

import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientInterceptors;
import io.grpc.ClientStreamTracer;
import io.grpc.Deadline;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;

/** One address of the cluster: its channel, and whether it has failed lately. */
final class Node {
  private static final long AVOIDED_S = 5;

  private final String address;
  private final Settings settings;
  private final ManagedChannel channel;
  private volatile Deadline avoidedUntil = Deadline.after(0, SECONDS);

  /** Notices whether a request has left this process. If not, it had no effect. */
  private static final class Departure extends ClientStreamTracer.Factory {
    private volatile boolean hasHappened;

    @Override
    public ClientStreamTracer newClientStreamTracer(
        ClientStreamTracer.StreamInfo info, Metadata headers) {
      return new ClientStreamTracer() {
        @Override
        public void outboundHeaders() {
          hasHappened = true;
        }
      };
    }
  }

  Node(String address, Settings settings) {
    this.address = address;
    this.settings = settings;
    this.channel = Grpc.newChannelBuilder(address, settings.credentials()).disableRetry().build();
  }

  /** Returns the nodes in a random order, with those that have failed lately at the end. */
  static List<Node> inOrderOfUse(List<Node> nodes) {
    List<Node> shuffled = new ArrayList<>(nodes);
    Collections.shuffle(shuffled);
    List<Node> ordered = new ArrayList<>();
    for (Node node : shuffled) {
      ordered.add(node.avoidedUntil.isExpired() ? 0 : ordered.size(), node);
    }
    return ordered;
  }

  static Metadata.Key<String> header(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }

  String address() {
    return address;
  }

  <Q, R> R send(MethodDescriptor<Q, R> method, Q request, Metadata headers, Deadline deadline)
      throws Failure {
    if (!settings.token().isEmpty()) {
      headers.put(header("authorization"), "Bearer " + settings.token().strip());
    }
    Channel withHeaders =
        ClientInterceptors.intercept(channel, MetadataUtils.newAttachHeadersInterceptor(headers));
    Departure departure = new Departure();
    CallOptions options =
        CallOptions.DEFAULT.withDeadline(deadline).withStreamTracerFactory(departure);
    try {
      return ClientCalls.blockingUnaryCall(withHeaders, method, options, request);
    } catch (StatusRuntimeException error) {
      if (departure.hasHappened) {
        throw WrongPort.inReply(error).orElseGet(() -> Failure.ofReply(error, method));
      }
      throw WrongPort.inHandshake(error, address, settings.credentials(), deadline)
          .orElseGet(() -> Failure.ofUnsent(error));
    }
  }

  void onFailure(Failure failure) {
    avoidedUntil = Deadline.after(AVOIDED_S, SECONDS);
    if (failure.isSilence()) {
      // Behind a load balancer, a new connection can lead to another node. Other calls go on.
      channel.enterIdle();
    } else {
      // Otherwise gRPC waits for up to two minutes before it connects to a node that is back.
      channel.resetConnectBackoff();
    }
  }

  void close() {
    channel.shutdownNow();
  }
}
