package courier;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import courier.broker.Broker;
import courier.broker.BrokerException;
import courier.broker.Settings;
import io.grpc.InsecureChannelCredentials;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import posthorn.v1.GroupServiceGrpc;
import posthorn.v1.GroupServiceOuterClass.Audience;
import posthorn.v1.GroupServiceOuterClass.KeyedValue;
import posthorn.v1.GroupServiceOuterClass.PublishRequest;
import posthorn.v1.GroupServiceOuterClass.ReadValuesRequest;

/** Tries each feature of the example once, with real nodes. */
@Timeout(300)
class ExampleTest {
  private static final int PATIENT_MS = 30_000;
  private static final Audience STAGE =
      Audience.newBuilder().setApiId("courier").setStage("prod").build();
  private static Deployment deployment;

  @BeforeAll
  static void start(@TempDir Path folder) throws Exception {
    deployment = new Deployment(folder);
    deployment.start();
  }

  @AfterAll
  static void stop() throws Exception {
    deployment.stop();
  }

  @Test
  void theFirstCourierWhoAcceptsGetsTheJob() throws Exception {
    Phone ann = online("ann");
    assertEquals("arrived", deployment.offer(0, "ann", "pizza", PATIENT_MS).join());
    ann.app().type("accept pizza");
    assertEquals("yours", ann.app().await("pizza is "));
    Phone ben = online("ben");
    ben.app().type("accept pizza");
    assertEquals("taken", ben.app().await("failed: "));
  }

  @Test
  void theMapHasTheLocationOfTheCourier() throws Exception {
    Phone cem = online("cem");
    cem.app().type("at 52.5 13.4");
    cem.app().await("location sent");
    Audience map = STAGE.toBuilder().setGroup("locations").build();
    ReadValuesRequest read = ReadValuesRequest.newBuilder().setAudience(map).build();
    try (Broker broker = brokerAt(Deployment.Port.API, Duration.ofSeconds(20))) {
      KeyedValue value = broker.call(GroupServiceGrpc.getReadValuesMethod(), read).getValues(0);
      assertEquals("cem", value.getKey());
      assertEquals("{\"latitude\":52.5,\"longitude\":13.4}", value.getJson());
    }
  }

  @Test
  void theNextProcessGetsExactlyTheMissedOffers() throws Exception {
    Phone dora = online("dora");
    assertEquals("arrived", deployment.offer(0, "dora", "soup", PATIENT_MS).join());
    dora.goToBackground();
    while (dora.storedPosition() < 1) {
      Thread.sleep(10);
    }
    dora.app().kill();
    assertEquals("pushed", deployment.offer(1, "dora", "cake", 100).join());
    dora.startApp();
    dora.app().await("offer cake");
    assertEquals(List.of("cake"), dora.deliveries());
  }

  @Test
  void offerThatTheAppCannotStoreIsPushed() throws Exception {
    Phone eli = online("eli");
    // A write to a pipe without a reader never ends.
    assertEquals(0, new ProcessBuilder("mkfifo", eli.offersFile().toString()).start().waitFor());
    assertEquals("pushed", deployment.offer(0, "eli", "tea", 2000).join());
    eli.app().kill();
    Files.delete(eli.offersFile());
    eli.startApp();
    assertEquals("tea", eli.app().await("offer "));
  }

  @Test
  void offerWhoseHandlerThrowsIsPushedAndComesAgain() throws Exception {
    Phone gus = online("gus");
    Files.createDirectory(gus.offersFile());
    assertEquals("pushed", deployment.offer(0, "gus", "rice", 2000).join());
    gus.app().await("not stored: ");
    gus.app().kill();
    Files.delete(gus.offersFile());
    gus.startApp();
    assertEquals("rice", gus.app().await("offer "));
  }

  @Test
  void theWaitForAnArrivalExtendsTheTimeOfAnAttempt() throws Exception {
    online("fay").link().freeze();
    Audience fay = STAGE.toBuilder().setUserId("fay").build();
    PublishRequest offer = Broker.message(fay, 1).setArrivalWaitMs(3000).build();
    try (Broker broker = brokerAt(Deployment.Port.API, Duration.ofSeconds(1))) {
      long began = System.nanoTime();
      assertFalse(broker.publish(offer).getArrived());
      // A node answers early if the attempt's deadline is too short.
      assertTrue(Duration.ofNanos(System.nanoTime() - began).toMillis() >= 3000);
    }
  }

  @Test
  void theOtherPortsOfNodesAreNamed() {
    PublishRequest message = Broker.message(STAGE, 1).build();
    for (Deployment.Port port : List.of(Deployment.Port.CLIENTS, Deployment.Port.ADMIN)) {
      try (Broker broker = brokerAt(port, Duration.ofSeconds(20))) {
        BrokerException error = assertThrows(BrokerException.class, () -> broker.publish(message));
        assertTrue(error.getMessage().contains("api.listen"), port + ": " + error);
        assertEquals(Deployment.NODES, error.attempts());
      }
    }
  }

  private static Phone online(String courier) throws Exception {
    Phone phone = new Phone(deployment, courier);
    phone.startApp();
    phone.awaitOpen();
    return phone;
  }

  private static Broker brokerAt(Deployment.Port port, Duration attemptTimeout) {
    Duration whole = Duration.ofSeconds(30);
    List<String> nodes = deployment.addresses(port);
    return new Broker(
        new Settings(nodes, InsecureChannelCredentials.create(), "", whole, attemptTimeout, whole));
  }
}
