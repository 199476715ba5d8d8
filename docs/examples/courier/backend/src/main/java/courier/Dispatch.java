package courier;

import courier.broker.Broker;
import java.util.Map;
import posthorn.v1.GroupServiceOuterClass.Audience;
import posthorn.v1.GroupServiceOuterClass.PublishRequest;

/** Sends to couriers. It keeps no state, so any instance of the backend can make any call. */
final class Dispatch {
  private static final Audience STAGE =
      Audience.newBuilder().setApiId("courier").setStage("prod").build();

  private final Broker broker;

  Dispatch(Broker broker) {
    this.broker = broker;
  }

  /** Returns whether the offer has arrived. If not, the courier gets a push notification. */
  boolean offer(String courier, String job, int waitMs) {
    Audience user = STAGE.toBuilder().setUserId(courier).build();
    PublishRequest offer =
        Broker.message(user, Map.of("job", job)).setArrivalWaitMs(waitMs).build();
    boolean hasArrived = false;
    try {
      hasArrived = broker.publish(offer).getArrived();
    } finally {
      // Also if the call has failed.
      if (!hasArrived) {
        Demo.sendPushNotification(courier, job);
      }
    }
    return hasArrived;
  }

  /** Sets the courier's value in the group of the map. The version keeps late attempts out. */
  void showOnMap(String courier, Location location, long receivedAtMs) {
    Audience map = STAGE.toBuilder().setGroup("locations").build();
    broker.publish(Broker.message(map, location).setKey(courier).setVersion(receivedAtMs).build());
  }
}
