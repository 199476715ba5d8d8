package courier.broker;

import io.grpc.ChannelCredentials;
import java.time.Duration;
import java.util.List;

/**
 * The settings of a {@link Broker}.
 *
 * @param nodes the {@code api.listen} of each node, or of a load balancer, as {@code HOST:PORT}
 * @param credentials {@code TlsChannelCredentials} or {@code InsecureChannelCredentials}
 * @param token the backend's token, or empty for {@code posthorn dev}
 * @param timeout for all attempts of a call. Nodes remember its key for only two minutes
 * @param attemptTimeout for the first attempt of a message or a read
 * @param changeTimeout for the first attempt of a change: above {@code cluster.node_timeout_ms}
 */
public record Settings(
    List<String> nodes,
    ChannelCredentials credentials,
    String token,
    Duration timeout,
    Duration attemptTimeout,
    Duration changeTimeout) {

  /** Rejects settings with which no call could succeed. */
  public Settings {
    if (nodes.isEmpty()) {
      throw new IllegalArgumentException("name at least one node");
    }
  }

  /** Uses time limits that fit the defaults of nodes. */
  public Settings(List<String> nodes, ChannelCredentials credentials, String token) {
    this(
        nodes,
        credentials,
        token,
        Duration.ofSeconds(30),
        Duration.ofSeconds(2),
        Duration.ofSeconds(10));
  }
}
