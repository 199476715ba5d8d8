package chat;

import com.amazonaws.services.lambda.runtime.Context;
import com.amazonaws.services.lambda.runtime.events.APIGatewayV2WebSocketEvent;
import java.net.URI;
import java.util.Map;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.services.apigatewaymanagementapi.ApiGatewayManagementApiClient;

/** A Lambda function that does what the message says. */
public class Chat {
  public Map<String, Object> send(APIGatewayV2WebSocketEvent event, Context context) {
    APIGatewayV2WebSocketEvent.RequestContext request = event.getRequestContext();
    switch (String.valueOf(event.getBody())) {
      case "post" -> post(request.getDomainName(), request);
      case "post to Amazon" -> post(request.getApiId() + ".execute-api.us-east-1.amazonaws.com", request);
      case "throw" -> throw new IllegalStateException("out of cheese");
      case "exit" -> System.exit(7);
      default -> context.getLogger().log("got " + event.getBody() + "\n");
    }
    return Map.of("statusCode", 200, "body", "first");
  }

  private static void post(String host, APIGatewayV2WebSocketEvent.RequestContext request) {
    URI endpoint = URI.create("https://" + host + "/" + request.getStage());
    try (var client = ApiGatewayManagementApiClient.builder().endpointOverride(endpoint).build()) {
      client.postToConnection(post -> post.connectionId(request.getConnectionId()).data(SdkBytes.fromUtf8String("posted")));
    }
  }
}
