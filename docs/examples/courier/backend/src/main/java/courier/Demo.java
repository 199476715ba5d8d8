package courier;

import com.auth0.jwt.JWT;
import com.auth0.jwt.algorithms.Algorithm;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.FileAlreadyExistsException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.SecureRandom;
import java.time.Duration;
import java.time.Instant;
import java.util.HexFormat;

/** Stands in for your login, push service and database. Anyone can log in, so never deploy it. */
final class Demo {
  private Demo() {}

  static boolean isName(String text) {
    return text.matches("[a-z0-9-]{1,64}");
  }

  /** Returns the secret that the backend shares with the nodes. The first call writes it. */
  static Algorithm loginKey() {
    byte[] secret = new byte[32];
    new SecureRandom().nextBytes(secret);
    return Algorithm.HMAC256(insertOrRead(Path.of("login.key"), HexFormat.of().formatHex(secret)));
  }

  static String logIn(String courier, Algorithm key) {
    Instant now = Instant.now();
    Instant end = now.plus(Duration.ofHours(1));
    return JWT.create().withSubject(courier).withIssuedAt(now).withExpiresAt(end).sign(key);
  }

  static void sendPushNotification(String courier, String job) {
    System.out.println("push notification to " + courier + ": " + job);
  }

  /** Gives a free job to the courier. Returns the courier that has the job. */
  static String assign(String job, String courier) {
    return insertOrRead(Path.of("jobs", job), courier);
  }

  /** Works like a unique column: of all processes, the first one wins. */
  private static String insertOrRead(Path file, String text) {
    try {
      Path folder = Files.createDirectories(file.toAbsolutePath().getParent());
      Path draft = Files.writeString(Files.createTempFile(folder, "draft", ".tmp"), text);
      try {
        Files.createLink(file, draft);
        return text;
      } catch (FileAlreadyExistsException taken) {
        return Files.readString(file);
      } finally {
        Files.delete(draft);
      }
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }
}
