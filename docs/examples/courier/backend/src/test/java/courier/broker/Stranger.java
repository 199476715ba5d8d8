package courier.broker;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static org.junit.jupiter.api.Assertions.assertEquals;

import courier.Relay;
import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.IOException;
import java.io.OutputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Path;
import java.security.KeyStore;
import java.util.ArrayList;
import java.util.List;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManagerFactory;

/** A port at which no API listens, of one of the kinds that the failure cases name. */
final class Stranger implements AutoCloseable {
  private static final String PASSWORD = "of-the-test";
  private static final int PREFACE_BYTES = 24;
  // The types and flags of frames of HTTP/2, and two statuses in its table of headers.
  private static final int DATA = 0;
  private static final int HEADERS = 1;
  private static final int SETTINGS = 4;
  private static final int END_STREAM = 1;
  private static final int END_HEADERS = 4;
  private static final String STATUS_200 = Character.toString(0x88);
  private static final String STATUS_404 = Character.toString(0x8d);

  private final ServerSocket listener = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
  private final String kind;
  private final Identity identity;

  /** A server's certificate, and the credentials of a client that trusts it. */
  record Identity(SSLContext server, ChannelCredentials client) {
    static Identity create(Path folder) throws Exception {
      Path file = folder.resolve("server.p12");
      String options = "-genkeypair -keyalg EC -dname CN=test -ext san=ip:127.0.0.1 -storepass ";
      List<String> command = new ArrayList<>();
      command.add(Path.of(System.getProperty("java.home"), "bin", "keytool").toString());
      command.addAll(List.of((options + PASSWORD).split(" ")));
      command.addAll(List.of("-keystore", file.toString()));
      assertEquals(0, new ProcessBuilder(command).start().waitFor(), "keytool's exit code");
      KeyStore store = KeyStore.getInstance(file.toFile(), PASSWORD.toCharArray());
      KeyManagerFactory keys = KeyManagerFactory.getInstance("PKIX");
      keys.init(store, PASSWORD.toCharArray());
      TrustManagerFactory trust = TrustManagerFactory.getInstance("PKIX");
      trust.init(store);
      SSLContext server = SSLContext.getInstance("TLSv1.3");
      server.init(keys.getKeyManagers(), trust.getTrustManagers(), null);
      return new Identity(
          server,
          TlsChannelCredentials.newBuilder().trustManager(trust.getTrustManagers()).build());
    }

    ChannelCredentials credentialsFor(List<String> kinds) {
      boolean usesTls = kinds.contains("plain") || kinds.contains("certificate");
      return usesTls ? client : InsecureChannelCredentials.create();
    }
  }

  Stranger(String kind, Identity identity) throws IOException {
    this.kind = kind;
    this.identity = identity;
    Relay.inBackground(this::accept);
  }

  String address() {
    return "127.0.0.1:" + listener.getLocalPort();
  }

  @Override
  public void close() throws IOException {
    listener.close();
  }

  private void accept() {
    try {
      while (true) {
        Socket socket = listener.accept();
        Relay.inBackground(() -> serve(socket));
      }
    } catch (IOException closed) {
      // The case is over.
    }
  }

  private void serve(Socket socket) {
    try (socket) {
      answer(socket);
      // Closing with unread bytes would reset the socket, and the answer could be lost.
      socket.shutdownOutput();
      socket.getInputStream().transferTo(OutputStream.nullOutputStream());
    } catch (IOException left) {
      // The client has closed its end.
    }
  }

  private void answer(Socket socket) throws IOException {
    switch (kind) {
      case "clients" -> answerPostOnly(socket);
      case "tls" -> socket.getOutputStream().write(new byte[] {0x15, 3, 3, 0, 2, 2, 50});
      case "plain" -> write(socket, "HTTP/1.1 400 Bad Request\r\n\r\n");
      case "certificate" -> demandCertificate(socket);
      case "admin" -> answerHttp2(socket, STATUS_404, "");
      case "stranger" -> answerHttp2(socket, STATUS_200, "{\"ok\":true}");
      case "web_page" -> answerHttp2(socket, STATUS_200, "<h1>Welcome</h1>");
      default -> throw new IllegalArgumentException("unknown port " + kind);
    }
  }

  private static void answerPostOnly(Socket socket) throws IOException {
    if (new String(socket.getInputStream().readNBytes(4), ISO_8859_1).equals("POST")) {
      write(socket, "HTTP/1.1 405 Method Not Allowed\r\n\r\n{\"message\":\"use GET\"}");
    }
  }

  private void demandCertificate(Socket socket) throws IOException {
    // The last argument keeps the plain socket open after the alert.
    SSLSocket secured =
        (SSLSocket) identity.server().getSocketFactory().createSocket(socket, null, false);
    secured.setNeedClientAuth(true);
    secured.setHandshakeApplicationProtocolSelector((own, offered) -> "h2");
    try {
      secured.startHandshake();
    } catch (SSLException rejected) {
      // The client has got the alert.
    }
  }

  private static void answerHttp2(Socket socket, String status, String body) throws IOException {
    DataInputStream input = new DataInputStream(socket.getInputStream());
    DataOutputStream output = new DataOutputStream(socket.getOutputStream());
    input.skipNBytes(PREFACE_BYTES);
    writeFrame(output, SETTINGS, 0, 0, "");
    while (true) {
      int lengthAndType = input.readInt();
      input.skipNBytes(1);
      int stream = input.readInt();
      input.skipNBytes(lengthAndType >>> 8);
      if ((lengthAndType & 0xff) == HEADERS) {
        writeFrame(output, HEADERS, END_HEADERS, stream, status);
        writeFrame(output, DATA, END_STREAM, stream, body);
      }
    }
  }

  private static void writeFrame(DataOutputStream to, int type, int flags, int stream, String data)
      throws IOException {
    to.writeInt(data.length() << 8 | type);
    to.writeByte(flags);
    to.writeInt(stream);
    to.writeBytes(data);
  }

  private static void write(Socket socket, String text) throws IOException {
    socket.getOutputStream().write(text.getBytes(ISO_8859_1));
  }
}
