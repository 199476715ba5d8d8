import com.google.gson.Gson;
import com.google.protobuf.Message;
import io.grpc.*;
import io.grpc.MethodDescriptor.MethodType;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.*;
import java.io.File;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.Scanner;
import java.util.concurrent.*;
import java.util.regex.Pattern;
import posthorn.v1.ConnectionServiceOuterClass.*;

/** Posts with grpc-java. ../caller.rs describes the input and the output. */
public class Caller {
  static final MethodDescriptor<PostToConnectionRequest, PostToConnectionResponse> CALL =
      method("PostToConnection", MethodType.UNARY,
          PostToConnectionRequest.getDefaultInstance(), PostToConnectionResponse.getDefaultInstance());
  static final MethodDescriptor<PostToConnectionsRequest, PostToConnectionsResponse> STREAM =
      method("PostToConnections", MethodType.BIDI_STREAMING,
          PostToConnectionsRequest.getDefaultInstance(), PostToConnectionsResponse.getDefaultInstance());
  static final Metadata.Key<byte[]> DETAILS = Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);
  static final Pattern REASON = Pattern.compile("([A-Z_]+)..posthorn");
  static final Semaphore ended = new Semaphore(0);

  record Batch(String[] ids, int[] sizes, int first, int end, int streams, int readAfterS) {
    PostToConnectionRequest post(int number) {
      var round = String.valueOf(number / ids.length);
      var text = round + ".".repeat(Math.max(0, sizes[number % sizes.length] - round.length()));
      return PostToConnectionRequest.newBuilder().setConnectionId(ids[number % ids.length]).setText(text).build();
    }
  }

  public static void main(String[] arguments) throws Exception {
    var channel = connect(URI.create(System.getenv("ENDPOINT")));
    var input = new Scanner(System.in);
    for (System.out.println("ready"); input.hasNextLine(); System.out.println("ready")) {
      var batch = new Gson().fromJson(input.nextLine(), Batch.class);
      for (int index = 0; index < batch.streams; index++) {
        ClientCalls.asyncBidiStreamingCall(channel.newCall(STREAM, CallOptions.DEFAULT), new Stream(batch, index));
      }
      for (int number = batch.first; batch.streams == 0 && number < batch.end; number++) {
        ClientCalls.asyncUnaryCall(channel.newCall(CALL, CallOptions.DEFAULT), batch.post(number), new Report<>("post " + number));
      }
      ended.acquire(batch.streams == 0 ? batch.end - batch.first : batch.streams);
    }
  }

  static Channel connect(URI endpoint) throws Exception {
    var security = endpoint.getScheme().equals("https")
        ? TlsChannelCredentials.newBuilder().trustManager(new File(System.getenv("SSL_CERT_FILE"))).build()
        : InsecureChannelCredentials.create();
    var headers = new Metadata();
    headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), "Bearer " + System.getenv("TOKEN"));
    var builder = Grpc.newChannelBuilder(endpoint.getAuthority(), security);
    return builder.intercept(MetadataUtils.newAttachHeadersInterceptor(headers)).build();
  }

  /** Does the job of a generated stub, which would need a plugin for protoc. */
  static <Q extends Message, A extends Message> MethodDescriptor<Q, A> method(String name, MethodType type, Q request, A response) {
    var builder = MethodDescriptor.newBuilder(ProtoUtils.marshaller(request), ProtoUtils.marshaller(response));
    return builder.setType(type).setFullMethodName("posthorn.v1.ConnectionService/" + name).build();
  }

  /** Prints the status of a call or a stream. */
  static class Report<A> implements StreamObserver<A> {
    final String subject;

    Report(String subject) {
      this.subject = subject;
    }

    public void onNext(A response) {}

    public void onCompleted() {
      System.out.println(subject + " 0");
      ended.release();
    }

    public void onError(Throwable error) {
      var trailers = Status.trailersFromThrowable(error);
      var details = trailers == null ? null : trailers.get(DETAILS);
      var match = REASON.matcher(details == null ? "" : new String(details, StandardCharsets.ISO_8859_1));
      var reason = match.find() ? match.group(1) : error.getMessage().replaceAll("\\s", " ");
      System.out.println(subject + " " + Status.fromThrowable(error).getCode().value() + " " + reason);
      ended.release();
    }
  }

  static class Stream extends Report<PostToConnectionsResponse>
      implements ClientResponseObserver<PostToConnectionsRequest, PostToConnectionsResponse> {
    final Batch batch;
    int next;

    Stream(Batch batch, int index) {
      super("stream " + index);
      this.batch = batch;
      next = batch.first + index;
    }

    public void beforeStart(ClientCallStreamObserver<PostToConnectionsRequest> requests) {
      if (batch.readAfterS > 0) {
        requests.disableAutoRequestWithInitial(0);
        CompletableFuture.delayedExecutor(batch.readAfterS, TimeUnit.SECONDS).execute(() -> requests.request(Integer.MAX_VALUE));
      }
      requests.setOnReadyHandler(() -> {
        while (next < batch.end && requests.isReady()) {
          requests.onNext(PostToConnectionsRequest.newBuilder().setSequence(next).setPost(batch.post(next)).build());
          next += batch.streams;
          if (next >= batch.end) requests.onCompleted();
        }
      });
    }

    public void onNext(PostToConnectionsResponse response) {
      System.out.println("post " + response.getSequence() + " " + response.getCode() + " " + response.getReason());
    }
  }
}
