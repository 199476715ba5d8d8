package courier;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;

/**
 * One courier who gets offers, and goes offline at random.
 *
 * <p>An outage lasts for a number of offers, and not for a time. An offer to a reachable courier
 * may take long, and one to an unreachable courier cannot arrive. So speed changes only the outcome
 * of the offers at the two ends of an outage, and either outcome is right for those.
 */
final class Shift implements Callable<List<String>> {
  private static final int PATIENT_MS = 30_000;

  private final Deployment deployment;
  private final String courier;
  private final Phone phone;
  private final Random random;
  private final int offers;
  private final CountDownLatch progress;
  private final List<String> jobs = new ArrayList<>();
  private final List<String> pushed = new ArrayList<>();
  /** The number of offers that the positions covered when the current process began. */
  private int resumedAt;

  private enum Outage {
    BACKGROUND,
    CUT_SOCKET,
    FROZEN_LINK,
    OTHER_NETWORK,
    KILLED_APP
  }

  /** Each offer counts {@code progress} down. */
  Shift(Deployment deployment, String courier, long seed, int offers, CountDownLatch progress)
      throws IOException {
    this.deployment = deployment;
    this.courier = courier;
    this.phone = new Phone(deployment, courier);
    this.random = new Random(seed);
    this.offers = offers;
    this.progress = progress;
  }

  /** Returns the offers that were not reported as arrived, as {@code COURIER: JOB}. */
  @Override
  public List<String> call() throws IOException, InterruptedException {
    phone.startApp();
    while (jobs.size() < offers) {
      phone.awaitOpen();
      for (int left = random.nextInt(3, 8); left > 0 && jobs.size() < offers; left--) {
        check(offer(PATIENT_MS));
      }
      if (jobs.size() + 2 < offers) {
        goThrough(Outage.values()[random.nextInt(Outage.values().length)]);
      }
    }
    phone.app().await("offer ", all -> resumedAt + all.size() >= offers);
    phone.app().kill();
    checkProcess();
    assertEquals(jobs, phone.storedOffers(), courier);
    return pushed;
  }

  private void goThrough(Outage outage) throws IOException, InterruptedException {
    CompletableFuture<String> atStart = offer(random.nextInt(1, 300));
    // This varies how far the offer gets. The test does not rely on it.
    Thread.sleep(random.nextInt(15));
    begin(outage);
    check(atStart);
    for (int left = random.nextInt(2, 7); left > 0 && jobs.size() + 1 < offers; left--) {
      assertEquals("pushed", check(offer(random.nextInt(1, 100))), courier + " in " + outage);
    }
    CompletableFuture<String> atEnd = offer(random.nextInt(1, 300));
    end(outage);
    check(atEnd);
  }

  private void begin(Outage outage) throws IOException, InterruptedException {
    switch (outage) {
      case BACKGROUND -> phone.goToBackground();
      case CUT_SOCKET -> {
        phone.link().freeze();
        phone.link().cut();
      }
      case FROZEN_LINK, OTHER_NETWORK -> phone.link().freeze();
      case KILLED_APP -> phone.app().kill();
      default -> throw new AssertionError(outage);
    }
  }

  private void end(Outage outage) throws IOException {
    switch (outage) {
      case BACKGROUND -> phone.app().type("foreground");
      case CUT_SOCKET, FROZEN_LINK -> phone.link().thaw();
      case OTHER_NETWORK -> {
        phone.link().thawNewLinks();
        phone.app().type("network");
      }
      case KILLED_APP -> {
        checkProcess();
        resumedAt = phone.storedPosition();
        phone.startApp();
      }
      default -> throw new AssertionError(outage);
    }
  }

  private CompletableFuture<String> offer(int waitMs) {
    String job = "job-" + jobs.size();
    jobs.add(job);
    progress.countDown();
    return deployment.offer(random.nextInt(Deployment.BACKENDS), courier, job, waitMs);
  }

  /** Waits for the report of the last offer, and compares it with what the app has. */
  private String check(CompletableFuture<String> pending) throws IOException {
    String job = jobs.get(jobs.size() - 1);
    String report = pending.join();
    if (report.equals("arrived")) {
      assertTrue(phone.storedOffers().contains(job), courier + " lacks " + job + ", which arrived");
    } else {
      assertEquals("pushed", report);
      pushed.add(courier + ": " + job);
    }
    return report;
  }

  /** The process that has ended got the offers after its stored position, once and in order. */
  private void checkProcess() {
    List<String> got = phone.deliveries();
    assertEquals(jobs.stream().skip(resumedAt).limit(got.size()).toList(), got, courier);
    phone.assertNoLoss();
  }
}
