package courier;

import com.google.gson.Gson;
import com.google.gson.JsonParseException;
import io.grpc.stub.StreamObserver;
import posthorn.v1.IntegrationServiceGrpc;
import posthorn.v1.IntegrationServiceOuterClass.HandleEventRequest;
import posthorn.v1.IntegrationServiceOuterClass.HandleEventResponse;

/** Handles the requests of couriers, which nodes pass on by gRPC. */
final class Events extends IntegrationServiceGrpc.IntegrationServiceImplBase {
  private static final Gson JSON = new Gson();

  private final Dispatch dispatch;

  Events(Dispatch dispatch) {
    this.dispatch = dispatch;
  }

  @Override
  public void handleEvent(HandleEventRequest event, StreamObserver<HandleEventResponse> replies) {
    String courier = event.getContext().getUserId();
    String data = event.getMessage().getText();
    replies.onNext(
        switch (event.getRouteKey()) {
          case "accept" -> accept(courier, data);
          case "location" -> locate(courier, data, event.getContext().getRequestedAtMs());
          default -> reply(404, "no such route");
        });
    replies.onCompleted();
  }

  /** The app may repeat this request. That is harmless, because the job keeps its first courier. */
  private static HandleEventResponse accept(String courier, String job) {
    if (!Demo.isName(job)) {
      return reply(400, "invalid job");
    }
    return Demo.assign(job, courier).equals(courier) ? reply(200, "yours") : reply(409, "taken");
  }

  private HandleEventResponse locate(String courier, String data, long receivedAtMs) {
    Location location = parse(data);
    if (location == null) {
      return reply(400, "invalid location");
    }
    dispatch.showOnMap(courier, location, receivedAtMs);
    return reply(200, "");
  }

  private static Location parse(String data) {
    try {
      return JSON.fromJson(data, Location.class);
    } catch (JsonParseException malformed) {
      return null;
    }
  }

  private static HandleEventResponse reply(int status, String text) {
    return HandleEventResponse.newBuilder().setStatus(status).setText(text).build();
  }
}
