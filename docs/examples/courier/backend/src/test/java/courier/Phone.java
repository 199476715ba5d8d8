package courier;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A courier's phone: the process of the app, its files, and its link to the nodes. */
final class Phone {
  /** A position begins with the number of messages before it. */
  private static final Pattern POSITION = Pattern.compile("\"position\":\"(\\d+)\\.");

  private final Deployment deployment;
  private final String courier;
  private final Relay link;
  private final Path folder;
  private int starts;
  private Program app;

  Phone(Deployment deployment, String courier) throws IOException {
    this.deployment = deployment;
    this.courier = courier;
    this.link = deployment.relay(deployment.ports(Deployment.Port.CLIENTS));
    this.folder = deployment.folder().resolve("phones").resolve(courier);
  }

  void startApp() throws IOException {
    String hub = "ws://" + link.address() + "/client/hubs/courier.prod";
    String backend = deployment.backendUrl(starts++ % Deployment.BACKENDS);
    Map<String, String> environment = Map.of("HUB_URL", hub, "BACKEND_URL", backend);
    app = deployment.run(environment, Program.java("app", courier));
  }

  Program app() {
    return app;
  }

  Relay link() {
    return link;
  }

  void awaitOpen() throws InterruptedException {
    awaitState("OPEN ");
  }

  void goToBackground() throws IOException, InterruptedException {
    app.type("background");
    awaitState("WAITING Paused");
  }

  /** Returns the jobs that the library has passed to this process, including repeated ones. */
  List<String> deliveries() {
    return app.linesAfter("offer ").stream().map(line -> line.replace(" again", "")).toList();
  }

  Path offersFile() {
    return folder.resolve("offers");
  }

  List<String> storedOffers() throws IOException {
    return Files.exists(offersFile()) ? Files.readAllLines(offersFile()) : List.of();
  }

  /** Returns the number of offers that the stored positions cover. */
  int storedPosition() throws IOException {
    Path file = folder.resolve("positions");
    if (!Files.exists(file)) {
      return 0;
    }
    Matcher position = POSITION.matcher(Files.readString(file));
    return position.find() ? Integer.parseInt(position.group(1)) : 0;
  }

  /** A new connection is no loss, because offers have a history. */
  void assertNoLoss() {
    List<String> resets = app.linesAfter("reset ");
    assertEquals(List.of(), resets.stream().filter(one -> !one.startsWith("RECONNECTED")).toList());
  }

  private void awaitState(String state) throws InterruptedException {
    app.await("state ", all -> !all.isEmpty() && all.get(all.size() - 1).equals(state));
  }
}
