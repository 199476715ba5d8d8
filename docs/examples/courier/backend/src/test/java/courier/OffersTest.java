package courier;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.concurrent.CompletionService;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** Sends 1,000 offers through two backends to couriers who go offline, and kills a node. */
@Timeout(900)
class OffersTest {
  private static final int OFFERS = 1000;
  private static final int COURIERS = 5;
  private static final long SEED = Long.parseLong(System.getenv().getOrDefault("SEED", "1"));

  private final ExecutorService threads = Executors.newCachedThreadPool();
  private Deployment deployment;

  @BeforeEach
  void start(@TempDir Path folder) throws Exception {
    deployment = new Deployment(folder);
    deployment.start();
  }

  @AfterEach
  void stop() throws Exception {
    threads.shutdownNow();
    deployment.stop();
  }

  @Test
  void eachOfferHasArrivedOrGetsItsPushNotification() throws Exception {
    Random random = new Random(SEED);
    CountDownLatch untilKill = new CountDownLatch(random.nextInt(OFFERS / 4, OFFERS / 2));
    int victim = random.nextInt(Deployment.NODES);
    CompletionService<List<String>> tasks = new ExecutorCompletionService<>(threads);
    for (int index = 0; index < COURIERS; index++) {
      String courier = "courier-" + index;
      tasks.submit(new Shift(deployment, courier, random.nextLong(), OFFERS / COURIERS, untilKill));
    }
    tasks.submit(
        () -> {
          untilKill.await();
          deployment.killNode(victim);
          return List.of();
        });
    List<String> pushed = new ArrayList<>();
    for (int ended = 0; ended < COURIERS + 1; ended++) {
      pushed.addAll(tasks.take().get());
    }

    int arrived = OFFERS - pushed.size();
    System.out.printf("seed %d: %d offers arrived, %d were pushed%n", SEED, arrived, pushed.size());
    assertEquals(sorted(pushed), sorted(deployment.finalPushNotifications()));
    assertTrue(Math.min(arrived, pushed.size()) >= OFFERS / 4, "both outcomes must be frequent");
  }

  private static List<String> sorted(List<String> lines) {
    return lines.stream().sorted().toList();
  }
}
