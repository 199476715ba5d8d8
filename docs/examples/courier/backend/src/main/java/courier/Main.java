package courier;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.auth0.jwt.algorithms.Algorithm;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import courier.broker.Broker;
import courier.broker.BrokerException;
import courier.broker.Settings;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Server;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Starts the backend: gRPC for the events of nodes, and HTTP for logins and offers. */
public final class Main {
  private static final Pattern LOGIN = Pattern.compile("POST /login/([a-z0-9-]+)");
  private static final Pattern OFFER =
      Pattern.compile("POST /offers/([a-z0-9-]+)/([a-z0-9-]+)(?:\\?wait_ms=(\\d{1,5}))?");
  private static final int WAIT_MS = 3000;
  private static final int OFFERS_IN_PROGRESS_MAX = 64;

  private final Algorithm loginKey = Demo.loginKey();
  private final Dispatch dispatch;

  private Main(Dispatch dispatch) {
    this.dispatch = dispatch;
  }

  /** The environment can name other addresses than those of {@code posthorn dev}. */
  public static void main(String[] arguments) throws IOException, InterruptedException {
    String addresses = variable("POSTHORN_NODES", "127.0.0.1:8081,127.0.0.1:8091,127.0.0.1:8101");
    List<String> nodes = List.of(addresses.split(","));
    String token = variable("POSTHORN_TOKEN", "");
    Broker broker = new Broker(new Settings(nodes, InsecureChannelCredentials.create(), token));
    Dispatch dispatch = new Dispatch(broker);

    // Events have no signature, so only nodes must be able to reach this port.
    final Server events =
        NettyServerBuilder.forAddress(loopback(variable("EVENTS_PORT", "9000")))
            .addService(new Events(dispatch))
            .build()
            .start();
    HttpServer http = HttpServer.create(loopback(variable("HTTP_PORT", "8000")), 0);
    http.setExecutor(Executors.newFixedThreadPool(OFFERS_IN_PROGRESS_MAX));
    http.createContext("/", new Main(dispatch)::handle);
    http.start();
    System.out.printf("listening: events %d http %d%n", events.getPort(), portOf(http));
    events.awaitTermination();
  }

  private void handle(HttpExchange exchange) throws IOException {
    String request = exchange.getRequestMethod() + " " + exchange.getRequestURI();
    Matcher login = LOGIN.matcher(request);
    Matcher offer = OFFER.matcher(request);
    try {
      if (login.matches()) {
        reply(exchange, 200, Demo.logIn(login.group(1), loginKey));
      } else if (offer.matches()) {
        int waitMs = offer.group(3) == null ? WAIT_MS : Integer.parseInt(offer.group(3));
        boolean hasArrived = dispatch.offer(offer.group(1), offer.group(2), waitMs);
        reply(exchange, 200, hasArrived ? "arrived" : "pushed");
      } else {
        reply(exchange, 404, "use POST /login/COURIER or POST /offers/COURIER/JOB");
      }
    } catch (BrokerException error) {
      reply(exchange, 502, error.getMessage());
    }
  }

  private static void reply(HttpExchange exchange, int status, String line) throws IOException {
    byte[] body = (line + "\n").getBytes(UTF_8);
    try (exchange) {
      exchange.sendResponseHeaders(status, body.length);
      exchange.getResponseBody().write(body);
    }
  }

  private static String variable(String name, String otherwise) {
    return System.getenv().getOrDefault(name, otherwise);
  }

  private static InetSocketAddress loopback(String port) {
    return new InetSocketAddress("127.0.0.1", Integer.parseInt(port));
  }

  private static int portOf(HttpServer http) {
    return http.getAddress().getPort();
  }
}
