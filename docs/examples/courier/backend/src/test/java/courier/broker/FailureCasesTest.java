package courier.broker;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import courier.broker.FailureCase.Outcome;
import courier.broker.ScriptedNodes.Request;
import java.io.IOException;
import java.math.BigDecimal;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import posthorn.v1.AdminServiceGrpc;
import posthorn.v1.AdminServiceOuterClass.DrainNodeRequest;
import posthorn.v1.ConnectionServiceGrpc;
import posthorn.v1.ConnectionServiceOuterClass.PostToConnectionRequest;
import posthorn.v1.GroupServiceGrpc;
import posthorn.v1.GroupServiceOuterClass.Audience;
import posthorn.v1.GroupServiceOuterClass.PublishRequest;
import posthorn.v1.GroupServiceOuterClass.PublishResponse;
import posthorn.v1.GroupServiceOuterClass.Reached;
import posthorn.v1.GroupServiceOuterClass.ReadValuesRequest;
import posthorn.v1.GroupServiceOuterClass.RemoveFromGroupsRequest;
import posthorn.v1.GroupServiceOuterClass.RemoveFromGroupsResponse;

/** Runs the failure cases that all backend libraries share. */
class FailureCasesTest {
  private static final Audience ROOM = Audience.newBuilder().setGroup("room").build();
  private static final PublishRequest MESSAGE = Broker.message(ROOM, 1).build();
  private static Stranger.Identity identity;

  private final List<AutoCloseable> opened = new ArrayList<>();

  /** The first call of a process loads gRPC, which must not count towards the time of a case. */
  @BeforeAll
  static void prepare(@TempDir Path folder) throws Exception {
    identity = Stranger.Identity.create(folder);
    FailureCase plain = new FailureCase();
    plain.call = "message";
    try (ScriptedNodes nodes = new ScriptedNodes(plain);
        Broker broker = new Broker(settings(plain, nodes.addresses()))) {
      broker.publish(MESSAGE);
    }
  }

  @AfterEach
  void closeAll() throws Exception {
    for (AutoCloseable one : opened) {
      one.close();
    }
  }

  @ParameterizedTest(name = "{0}")
  @MethodSource("courier.broker.FailureCase#all")
  void theBrokerBehavesAsTheCaseExpects(FailureCase scenario) throws IOException {
    ScriptedNodes nodes = keep(new ScriptedNodes(scenario));
    Broker broker = keep(new Broker(settings(scenario, addresses(scenario, nodes))));
    long began = System.nanoTime();
    checkOutcome(scenario, broker);
    assertTrue(Duration.ofNanos(System.nanoTime() - began).toMillis() >= scenario.expect.pauseMs);
    checkRequests(scenario, nodes.requests());
    if (scenario.expect.recovers) {
      broker.publish(MESSAGE);
    }
  }

  private <T extends AutoCloseable> T keep(T one) {
    opened.add(0, one);
    return one;
  }

  private List<String> addresses(FailureCase scenario, ScriptedNodes nodes) throws IOException {
    List<String> addresses = new ArrayList<>(nodes.addresses());
    for (int index = 0; index < scenario.closedPorts; index++) {
      // A socket that does not listen keeps others from taking its port.
      Socket closed = keep(new Socket());
      closed.bind(new InetSocketAddress("127.0.0.1", 0));
      addresses.add("127.0.0.1:" + closed.getLocalPort());
    }
    for (String kind : scenario.wrongPorts) {
      addresses.add(keep(new Stranger(kind, identity)).address());
    }
    return addresses;
  }

  private static Settings settings(FailureCase scenario, List<String> addresses) {
    return new Settings(
        addresses,
        identity.credentialsFor(scenario.wrongPorts),
        "",
        Duration.ofMillis(scenario.settings.getOrDefault("timeout_ms", 30_000L)),
        Duration.ofMillis(scenario.settings.getOrDefault("attempt_timeout_ms", 20_000L)),
        Duration.ofMillis(scenario.settings.getOrDefault("change_timeout_ms", 20_000L)));
  }

  private static void checkOutcome(FailureCase scenario, Broker broker) {
    FailureCase.Expected expect = scenario.expect;
    if (scenario.call.equals("batch")) {
      List<Batch.Result> results = broker.publishBatch(publishes(scenario));
      assertEquals(expect.results, results.stream().map(one -> outcomeOf(one.error())).toList());
      return;
    }
    if (expect.error == null) {
      Reached reached = reachedOf(call(scenario, broker));
      assertEquals(expect.unreachedCells, reached.getUnreachedCells());
      assertEquals(expect.absentCells, reached.getAbsentCells());
      return;
    }
    BrokerException error = assertThrows(BrokerException.class, () -> call(scenario, broker));
    assertEquals(expect.error.equals("cancelled"), Thread.interrupted());
    assertEquals(new Outcome(expect.error, expect.unknown), outcomeOf(error), error.toString());
    assertTrue(error.getMessage().contains(expect.says), error.toString());
    if (expect.tries != null) {
      assertEquals(expect.tries, error.attempts());
    }
  }

  private static Object call(FailureCase scenario, Broker broker) {
    PostToConnectionRequest post = PostToConnectionRequest.getDefaultInstance();
    RemoveFromGroupsRequest removal = RemoveFromGroupsRequest.getDefaultInstance();
    ReadValuesRequest read = ReadValuesRequest.getDefaultInstance();
    DrainNodeRequest drain = DrainNodeRequest.getDefaultInstance();
    return switch (scenario.call) {
      case "message" -> broker.publish(Broker.message(ROOM, valueOf(scenario.message)).build());
      case "post" -> broker.call(ConnectionServiceGrpc.getPostToConnectionMethod(), post);
      case "change" -> broker.call(GroupServiceGrpc.getRemoveFromGroupsMethod(), removal);
      case "read" -> broker.call(GroupServiceGrpc.getReadValuesMethod(), read);
      case "once" -> broker.call(AdminServiceGrpc.getDrainNodeMethod(), drain);
      default -> throw new IllegalArgumentException("unknown call " + scenario.call);
    };
  }

  private static Reached reachedOf(Object reply) {
    if (reply instanceof RemoveFromGroupsResponse removal) {
      return removal.getReached();
    }
    return reply instanceof PublishResponse sent ? sent.getReached() : Reached.getDefaultInstance();
  }

  private static Object valueOf(FailureCase.Payload payload) {
    if (payload.time() != null) {
      return Map.of("value", Instant.parse(payload.time()));
    }
    if (payload.decimal() != null) {
      return Map.of("value", new BigDecimal(payload.decimal()));
    }
    return "x".repeat(payload.bytes());
  }

  /** Each publish carries its index. */
  private static List<PublishRequest> publishes(FailureCase scenario) {
    List<PublishRequest> requests = new ArrayList<>();
    for (FailureCase.Publish one : scenario.publishes) {
      Audience group = Audience.newBuilder().setGroup(one.group()).build();
      String key = Objects.toString(one.key(), "");
      requests.add(Broker.message(group, requests.size()).setKey(key).build());
    }
    return requests;
  }

  private static Outcome outcomeOf(BrokerException error) {
    if (error == null) {
      return new Outcome(null, false);
    }
    return new Outcome(error.kind().name().toLowerCase(Locale.ROOT), error.isOutcomeUnknown());
  }

  private static void checkRequests(FailureCase scenario, List<Request> requests) {
    FailureCase.Expected expect = scenario.expect;
    assertEquals(expect.attempts, requests.size(), "attempts");
    for (int index = 1; index < requests.size(); index++) {
      assertTrue(requests.get(index).attempt() > requests.get(index - 1).attempt());
    }
    if (expect.nodes != null) {
      assertEquals(expect.nodes, Set.copyOf(requests.stream().map(Request::node).toList()).size());
    }
    if (!expect.carries.isEmpty()) {
      String json = requests.get(0).publishes().get(0).getJson();
      assertTrue(json.contains(expect.carries), json);
    }
    if (scenario.call.equals("batch")) {
      assertEquals(expect.sent, requests.stream().map(FailureCasesTest::indexesIn).toList());
    }
    if (expect.sameKey) {
      Set<String> keys = keysIn(scenario, requests);
      assertFalse(keys.contains(""));
      assertEquals(Math.max(1, scenario.publishes.size()), keys.size(), "different keys");
    }
  }

  private static List<Integer> indexesIn(Request request) {
    return request.publishes().stream().map(one -> Integer.valueOf(one.getJson())).toList();
  }

  private static Set<String> keysIn(FailureCase scenario, List<Request> requests) {
    Set<String> keys = new HashSet<>();
    for (Request request : requests) {
      if (scenario.call.equals("batch")) {
        request.publishes().forEach(one -> keys.add(one.getIdempotencyKey()));
      } else {
        keys.add(request.key());
      }
    }
    return keys;
  }
}
