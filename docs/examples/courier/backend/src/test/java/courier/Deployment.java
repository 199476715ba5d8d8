package courier;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.IntStream;

/** The example as it runs: three nodes of {@code posthorn dev}, and two backends. */
final class Deployment {
  static final int NODES = 3;
  static final int BACKENDS = 2;
  private static final int PORTS_OF_NODE = 10;
  private static final HttpClient HTTP =
      HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

  private final Path folder;
  private final int basePort = freePorts();
  private final List<Program> programs = new CopyOnWriteArrayList<>();
  private final List<Relay> relays = new CopyOnWriteArrayList<>();
  private final List<Program> backends = new ArrayList<>();
  private final List<String> backendUrls = new ArrayList<>();
  private Program cluster;

  /** The ports of a node, in their order. */
  enum Port {
    CLIENTS,
    API,
    ADMIN
  }

  Deployment(Path folder) {
    this.folder = folder;
  }

  void start() throws IOException, InterruptedException {
    String nodes = String.join(",", addresses(Port.API));
    Map<String, String> environment =
        Map.of("POSTHORN_NODES", nodes, "EVENTS_PORT", "0", "HTTP_PORT", "0");
    for (int index = 0; index < BACKENDS; index++) {
      backends.add(run(environment, Program.java("backend")));
    }
    List<Integer> eventPorts = new ArrayList<>();
    for (Program backend : backends) {
      String[] ports = backend.await("listening: events ").split(" http ");
      eventPorts.add(Integer.valueOf(ports[0]));
      backendUrls.add("http://127.0.0.1:" + ports[1]);
    }
    String apis = Files.readString(Path.of("../apis.yaml"));
    String balancer = relay(eventPorts).address();
    Files.writeString(folder.resolve("apis.yaml"), apis.replace("127.0.0.1:9000", balancer));
    List<String> command = new ArrayList<>();
    command.add(System.getenv().getOrDefault("POSTHORN_UNDER_TEST", "posthorn"));
    command.addAll(List.of("dev", "--api-file", "apis.yaml", "--data-dir", "data"));
    command.addAll(List.of("--base-port", Integer.toString(basePort)));
    cluster = run(Map.of(), command);
    cluster.await("posthorn: the cluster is ready");
  }

  Path folder() {
    return folder;
  }

  String backendUrl(int index) {
    return backendUrls.get(index);
  }

  List<Integer> ports(Port port) {
    int first = basePort + port.ordinal();
    return IntStream.range(0, NODES).mapToObj(node -> first + node * PORTS_OF_NODE).toList();
  }

  List<String> addresses(Port port) {
    return ports(port).stream().map(number -> "127.0.0.1:" + number).toList();
  }

  Program run(Map<String, String> environment, List<String> command) throws IOException {
    Program program = new Program(folder, environment, command);
    programs.add(program);
    return program;
  }

  Relay relay(List<Integer> ports) throws IOException {
    Relay relay = new Relay(ports);
    relays.add(relay);
    return relay;
  }

  /** Completes with the backend's report: {@code arrived} or {@code pushed}. */
  CompletableFuture<String> offer(int backend, String courier, String job, int waitMs) {
    String url = "%s/offers/%s/%s?wait_ms=%d".formatted(backendUrl(backend), courier, job, waitMs);
    HttpRequest request =
        HttpRequest.newBuilder(URI.create(url)).POST(HttpRequest.BodyPublishers.noBody()).build();
    return HTTP.sendAsync(request, HttpResponse.BodyHandlers.ofString())
        .thenApply(Deployment::bodyOf);
  }

  void killNode(int node) throws InterruptedException {
    for (ProcessHandle child : cluster.children()) {
      if (child.info().commandLine().orElse("").contains("node-" + node + ".yaml")) {
        assertTrue(child.destroyForcibly());
      }
    }
    cluster.await("", lines -> String.join("\n", lines).contains("node " + node + " stopped"));
  }

  /** Stops the backends, and returns all their push notifications as {@code COURIER: JOB}. */
  List<String> finalPushNotifications() throws InterruptedException {
    List<String> all = new ArrayList<>();
    for (Program backend : backends) {
      backend.kill();
      all.addAll(backend.linesAfter("push notification to "));
    }
    return all;
  }

  void stop() throws IOException, InterruptedException {
    for (Program program : programs) {
      program.kill();
    }
    for (Relay relay : relays) {
      relay.close();
    }
  }

  private static String bodyOf(HttpResponse<String> response) {
    assertEquals(200, response.statusCode(), response.body());
    return response.body().strip();
  }

  /** Returns the first of enough free ports, below those that the system gives to clients. */
  private static int freePorts() {
    return ThreadLocalRandom.current()
        .ints(100, 10_000, 30_000)
        .filter(base -> IntStream.range(0, NODES * PORTS_OF_NODE).allMatch(at -> isFree(base + at)))
        .findFirst()
        .orElseThrow();
  }

  private static boolean isFree(int port) {
    try (ServerSocket socket = new ServerSocket(port, 1, InetAddress.getLoopbackAddress())) {
      return socket.isBound();
    } catch (IOException inUse) {
      return false;
    }
  }
}
