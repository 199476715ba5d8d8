package courier;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.MINUTES;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.Deadline;
import java.io.IOException;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.Predicate;

/** A process of the test, and the lines that it has printed. */
final class Program {
  /** Only a test that fails waits so long. */
  private static final long PATIENCE_MINUTES = 2;

  private final Process process;
  private final Thread reader = new Thread(this::read);
  private final List<String> lines = new ArrayList<>();
  private boolean hasEnded;

  Program(Path folder, Map<String, String> environment, List<String> command) throws IOException {
    ProcessBuilder builder = new ProcessBuilder(command).directory(folder.toFile());
    builder.environment().putAll(environment);
    process = builder.redirectErrorStream(true).start();
    reader.start();
  }

  /** Returns the command for a module of the example, with options for a quick start. */
  static List<String> java(String module, String... arguments) {
    List<String> command = new ArrayList<>();
    command.add(Path.of(System.getProperty("java.home"), "bin", "java").toString());
    command.addAll(List.of("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m", "-jar"));
    command.add(Path.of("..", module, "target", module + ".jar").toAbsolutePath().toString());
    command.addAll(List.of(arguments));
    return command;
  }

  void type(String line) throws IOException {
    process.getOutputStream().write((line + "\n").getBytes(UTF_8));
    process.getOutputStream().flush();
  }

  /** Returns the rest of each line that has this prefix. */
  synchronized List<String> linesAfter(String prefix) {
    return lines.stream()
        .filter(line -> line.startsWith(prefix))
        .map(line -> line.substring(prefix.length()))
        .toList();
  }

  /** Waits for the first line with this prefix, and returns its rest. */
  String await(String prefix) throws InterruptedException {
    await(prefix, found -> !found.isEmpty());
    return linesAfter(prefix).get(0);
  }

  synchronized void await(String prefix, Predicate<List<String>> condition)
      throws InterruptedException {
    Deadline deadline = Deadline.after(PATIENCE_MINUTES, MINUTES);
    while (!condition.test(linesAfter(prefix))) {
      boolean mayFollow = !hasEnded && !deadline.isExpired();
      assertTrue(mayFollow, () -> "waited for `" + prefix + "` in:\n" + String.join("\n", lines));
      wait(Math.max(1, deadline.timeRemaining(MILLISECONDS)));
    }
  }

  List<ProcessHandle> children() {
    return process.children().toList();
  }

  /** Sends SIGKILL, and waits until all output is read. */
  void kill() throws InterruptedException {
    List<ProcessHandle> children = children();
    // The process's own method would also close its output.
    process.toHandle().destroyForcibly();
    children.forEach(ProcessHandle::destroyForcibly);
    process.waitFor();
    reader.join();
  }

  private void read() {
    try {
      process.inputReader(UTF_8).lines().forEach(this::onLine);
    } finally {
      onEnd();
    }
  }

  private synchronized void onLine(String line) {
    lines.add(line);
    notifyAll();
  }

  private synchronized void onEnd() {
    hasEnded = true;
    notifyAll();
  }
}
