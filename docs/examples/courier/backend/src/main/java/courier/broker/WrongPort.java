package courier.broker;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.grpc.ChannelCredentials;
import io.grpc.Deadline;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.io.IOException;
import java.net.ConnectException;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.URI;
import java.util.Optional;

/** Names the mistake if an address is not a node's API, or if the settings for TLS do not fit. */
final class WrongPort {
  private static final String ADVICE = "the server does not speak gRPC: is this `api.listen`?";
  private static final byte TLS_ALERT = 0x15;
  /** Leaves out the statuses that a proxy in front of nodes gives. */
  private static final String FOREIGN_STATUS = "(?!401|403|408|413|429)[234]\\d\\d.*";

  private WrongPort() {}

  /** Recognizes a server of HTTP/2. gRPC reports its status only as text. */
  static Optional<Failure> inReply(StatusRuntimeException error) {
    String text = String.valueOf(error.getStatus().getDescription());
    if (!text.matches("(?s)HTTP status code " + FOREIGN_STATUS)) {
      return Optional.empty();
    }
    // After a success, a proxy may have passed the request on, and replaced the reply.
    return named(text.startsWith("HTTP status code 2") ? Status.UNKNOWN : Status.UNIMPLEMENTED);
  }

  /** Explains why a connection has failed before it could carry a request. */
  static Optional<Failure> inHandshake(
      StatusRuntimeException error, String address, ChannelCredentials credentials, Deadline end) {
    for (Throwable cause = error.getCause(); cause != null; cause = cause.getCause()) {
      if (cause instanceof ConnectException) {
        return Optional.empty();
      }
      if (cause.getClass().getSimpleName().equals("NotSslRecordException")) {
        return tls("this port does not use TLS");
      }
      if (cause.toString().matches("(?is).*alert.*(bad_certificate|certificate_required).*")) {
        return tls("the node needs a valid client certificate");
      }
    }
    Status.Code code = error.getStatus().getCode();
    boolean isAborted = code == Status.Code.DEADLINE_EXCEEDED || code == Status.Code.CANCELLED;
    if (isAborted || !(credentials instanceof InsecureChannelCredentials)) {
      return Optional.empty();
    }
    String answer = probe(URI.create("http://" + address), end);
    if (answer.indexOf(TLS_ALERT) == 0) {
      return tls("this port requires TLS");
    }
    // The clients' port answers 405. The API itself answers 404.
    boolean isForeign = answer.matches("HTTP/1\\.\\d (?!404)" + FOREIGN_STATUS);
    return isForeign ? named(Status.UNIMPLEMENTED) : Optional.empty();
  }

  /** Returns the start of the port's answer to HTTP/1, or nothing. */
  private static String probe(URI address, Deadline end) {
    String request = "POST / HTTP/1.1\r\nHost: %s\r\nContent-Length: 0\r\n\r\n";
    int timeoutMs = (int) Math.max(1, end.timeRemaining(MILLISECONDS) / 2);
    try (Socket socket = new Socket()) {
      socket.connect(new InetSocketAddress(address.getHost(), address.getPort()), timeoutMs);
      socket.setSoTimeout(timeoutMs);
      socket.getOutputStream().write(request.formatted(address.getHost()).getBytes(ISO_8859_1));
      byte[] start = new byte["HTTP/1.1 200".length()];
      int count = socket.getInputStream().read(start);
      return new String(start, 0, Math.max(count, 0), ISO_8859_1);
    } catch (IOException | IllegalArgumentException unreachable) {
      return "";
    }
  }

  private static Optional<Failure> named(Status status) {
    return Optional.of(Failure.ofWrongPort(status.withDescription(ADVICE)));
  }

  private static Optional<Failure> tls(String advice) {
    return Optional.of(Failure.ofWrongPort(Status.UNAVAILABLE.withDescription(advice)));
  }
}
