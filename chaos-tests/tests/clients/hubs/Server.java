// Uses the published SDK for servers against three nodes. Ends with an error if anything is not as expected.
import com.azure.core.http.rest.RequestOptions;
import com.azure.core.util.BinaryData;
import com.azure.messaging.webpubsub.WebPubSubServiceClient;
import com.azure.messaging.webpubsub.WebPubSubServiceClientBuilder;
import com.azure.messaging.webpubsub.models.GetClientAccessTokenOptions;
import com.azure.messaging.webpubsub.models.WebPubSubContentType;
import com.azure.messaging.webpubsub.models.WebPubSubPermission;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.WebSocket;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

public class Server {
  static final WebPubSubContentType TEXT = WebPubSubContentType.TEXT_PLAIN;

  /** A client whose messages wait in a queue. */
  static class Client implements WebSocket.Listener {
    final BlockingQueue<String> inbox = new LinkedBlockingQueue<>();
    final StringBuilder text = new StringBuilder();
    final String id;

    Client(WebPubSubServiceClient service, String user) throws Exception {
      var options = new GetClientAccessTokenOptions().setUserId(user).addGroup("lobby");
      var url = URI.create(service.getClientAccessToken(options).getUrl());
      var socket = HttpClient.newHttpClient().newWebSocketBuilder().subprotocols("json.webpubsub.azure.v1");
      socket.buildAsync(url, this).get();
      id = next().replaceAll(".*\"connectionId\":\"([^\"]+)\".*", "$1");
    }

    public CompletionStage<?> onText(WebSocket socket, CharSequence part, boolean last) {
      text.append(part);
      if (last) {
        inbox.add(text.toString());
        text.setLength(0);
      }
      socket.request(1);
      return null;
    }

    public CompletionStage<?> onClose(WebSocket socket, int code, String reason) {
      inbox.add("closed");
      return null;
    }

    String next() throws InterruptedException {
      return String.valueOf(inbox.poll(30, TimeUnit.SECONDS));
    }

    void expect(String end) throws InterruptedException {
      var message = next();
      check(message.endsWith(end), message + " instead of " + end);
    }

    void expectClosed() throws InterruptedException {
      while (!next().equals("closed")) { }
    }
  }

  /** The SDK changes the options that it gets. */
  static RequestOptions none() {
    return new RequestOptions();
  }

  static RequestOptions room() {
    return none().addQueryParam("targetName", "room");
  }

  static void check(boolean isTrue, String what) {
    if (!isTrue) throw new AssertionError(what);
  }

  public static void main(String[] arguments) throws Exception {
    var services = new ArrayList<WebPubSubServiceClient>();
    var clients = new ArrayList<Client>();
    for (var endpoint : List.of(arguments).subList(1, arguments.length)) {
      var connection = "Endpoint=" + endpoint + ";AccessKey=" + arguments[0] + ";Version=1.0;";
      var service = new WebPubSubServiceClientBuilder().connectionString(connection).hub("chat").buildClient();
      clients.add(new Client(service, "user-" + services.size()));
      services.add(service);
    }
    var first = clients.get(0);
    for (var service : services) {
      service.sendToAll("all", TEXT);
      service.sendToGroup("lobby", "{\"to\":1}", WebPubSubContentType.APPLICATION_JSON);
      for (var client : clients) {
        client.expect("\"data\":\"all\"}");
        client.expect("\"data\":{\"to\":1}}");
      }
      service.sendToUser("user-0", "user", TEXT);
      first.expect("\"data\":\"user\"}");
      service.sendToConnection(first.id, "connection", TEXT);
      first.expect("\"data\":\"connection\"}");
      var binary = BinaryData.fromBytes(new byte[] {0, -1});
      service.sendToConnectionWithResponse(first.id, binary, WebPubSubContentType.APPLICATION_OCTET_STREAM, 2, none());
      first.expect("\"dataType\":\"binary\",\"data\":\"AP8=\"}");
    }
    var service = services.get(1);
    service.addConnectionToGroupWithResponse("room", first.id, none());
    service.addUserToGroupWithResponse("room", "user-1", none());
    service.addConnectionsToGroups(List.of("room"), "userId eq 'user-2'");
    service.sendToGroup("room", "room", TEXT);
    for (var client : clients) client.expect("\"group\":\"room\",\"dataType\":\"text\",\"data\":\"room\"}");
    service.removeConnectionFromGroupWithResponse("room", first.id, none());
    service.removeUserFromGroupWithResponse("room", "user-1", none());
    service.removeConnectionFromAllGroupsWithResponse(clients.get(2).id, none());
    check(!service.groupExistsWithResponse("room", none()).getValue(), "the room is empty");
    service.removeUserFromAllGroupsWithResponse("user-1", none());
    check(service.groupExistsWithResponse("lobby", none()).getValue(), "one is still in the lobby");

    var permission = WebPubSubPermission.SEND_TO_GROUP;
    service.grantPermissionWithResponse(permission, first.id, room());
    check(services.get(2).checkPermissionWithResponse(permission, first.id, room()).getValue(), "granted");
    service.revokePermissionWithResponse(permission, first.id, room());
    check(!services.get(2).checkPermissionWithResponse(permission, first.id, room()).getValue(), "revoked");

    check(service.userExistsWithResponse("user-0", none()).getValue(), "the user is connected");
    check(service.connectionExistsWithResponse(first.id, none()).getValue(), "the client is connected");
    service.closeGroupConnectionsWithResponse("lobby", none());
    first.expectClosed();
    check(!service.connectionExistsWithResponse(first.id, none()).getValue(), "the connection has ended");
    service.closeUserConnectionsWithResponse("user-1", none());
    clients.get(1).expectClosed();
    service.closeConnectionWithResponse(clients.get(2).id, none());
    clients.get(2).expectClosed();
    var last = new Client(service, "last");
    service.closeAllConnectionsWithResponse(none());
    last.expectClosed();
    System.out.println("ok");
    System.exit(0);
  }
}
