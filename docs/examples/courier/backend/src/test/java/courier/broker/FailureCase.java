package courier.broker;

import com.google.gson.FieldNamingPolicy;
import com.google.gson.GsonBuilder;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;

/** One of the failure cases that all backend libraries share. Their file explains the fields. */
final class FailureCase {
  private static final Path FILE = Path.of("../../../../clients/failure-cases.json");

  String name;
  String call;
  int nodes = 1;
  int closedPorts;
  List<String> wrongPorts = List.of();
  Payload message = new Payload(0, null, null);
  Map<String, Long> settings = Map.of();
  List<Publish> publishes = List.of();
  List<Step> script = List.of();
  Expected expect;

  record Payload(int bytes, String time, String decimal) {}

  record Publish(String group, String key) {}

  record Result(int code, String reason) {}

  record Outcome(String error, boolean unknown) {}

  static final class Step {
    String fault = "";
    String code;
    String reason = "";
    String pushback;
    int unknownNodes;
    int unreachedCells;
    int absentCells;
    boolean laterRelease;
    List<Result> results;
  }

  static final class Expected {
    String error;
    boolean unknown;
    int attempts;
    Integer nodes;
    Integer tries;
    long pauseMs;
    boolean sameKey;
    boolean recovers;
    int unreachedCells;
    int absentCells;
    String says = "";
    String carries = "";
    List<List<Integer>> sent = List.of();
    List<Outcome> results;
  }

  private record File(List<FailureCase> cases) {}

  static List<FailureCase> all() throws IOException {
    GsonBuilder json = new GsonBuilder();
    json.setFieldNamingPolicy(FieldNamingPolicy.LOWER_CASE_WITH_UNDERSCORES);
    return json.create().fromJson(Files.readString(FILE), File.class).cases();
  }

  @Override
  public String toString() {
    return name;
  }
}
