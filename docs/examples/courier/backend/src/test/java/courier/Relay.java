package courier;

import java.io.IOException;
import java.io.InputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** A load balancer for ports of this machine, whose links a test can cut and freeze. */
public final class Relay implements AutoCloseable {
  private static final InetAddress HERE = InetAddress.getLoopbackAddress();

  private final ServerSocket listener = new ServerSocket(0, 50, HERE);
  private final Set<Link> links = ConcurrentHashMap.newKeySet();
  private final List<Integer> ports;
  private int turn;
  private boolean isFrozen;

  /** A frozen link passes neither bytes nor its end. */
  private final class Link {
    private final Socket client;
    private final Socket server;
    private boolean isHeld;

    Link(Socket client, Socket server) throws IOException {
      this.client = client;
      this.server = server;
      client.setTcpNoDelay(true);
      server.setTcpNoDelay(true);
    }

    void pump(Socket from, Socket to) {
      byte[] buffer = new byte[16384];
      try {
        InputStream input = from.getInputStream();
        for (int count = input.read(buffer); count >= 0; count = input.read(buffer)) {
          awaitThaw();
          to.getOutputStream().write(buffer, 0, count);
        }
      } catch (IOException ended) {
        // The other end learns of it below.
      }
      awaitThaw();
      cut();
    }

    synchronized void awaitThaw() {
      try {
        while (isHeld) {
          wait();
        }
      } catch (InterruptedException interrupted) {
        Thread.currentThread().interrupt();
      }
    }

    synchronized void hold() {
      isHeld = true;
    }

    synchronized void release() {
      isHeld = false;
      notifyAll();
    }

    void cut() {
      links.remove(this);
      closeQuietly(client);
      closeQuietly(server);
      release();
    }
  }

  /** Connections take turns at the ports that accept them. */
  public Relay(List<Integer> ports) throws IOException {
    this.ports = ports;
    inBackground(this::serve);
  }

  /** Runs a task in a thread that does not keep the tests alive. */
  public static void inBackground(Runnable task) {
    Thread thread = new Thread(task);
    thread.setDaemon(true);
    thread.start();
  }

  /** Returns the address for clients, as {@code HOST:PORT}. */
  public String address() {
    return "127.0.0.1:" + listener.getLocalPort();
  }

  /** Closes all sockets. */
  public void cut() {
    links.forEach(Link::cut);
  }

  /** Holds back all that is sent from now on, also on new links. */
  public synchronized void freeze() {
    isFrozen = true;
    links.forEach(Link::hold);
  }

  /** Lets all links go on. */
  public synchronized void thaw() {
    isFrozen = false;
    links.forEach(Link::release);
  }

  /** Lets only new links work, as after a change of network. */
  public synchronized void thawNewLinks() {
    isFrozen = false;
  }

  @Override
  public void close() throws IOException {
    listener.close();
    cut();
  }

  private void serve() {
    try {
      while (true) {
        connect(listener.accept());
      }
    } catch (IOException closed) {
      cut();
    }
  }

  private synchronized void connect(Socket client) {
    for (int tried = 0; tried < ports.size(); tried++) {
      try {
        Link link = new Link(client, new Socket(HERE, ports.get(turn++ % ports.size())));
        if (isFrozen) {
          link.hold();
        }
        links.add(link);
        inBackground(() -> link.pump(link.client, link.server));
        inBackground(() -> link.pump(link.server, link.client));
        return;
      } catch (IOException refused) {
        // Try the next port.
      }
    }
    closeQuietly(client);
  }

  private static void closeQuietly(Socket socket) {
    try {
      socket.close();
    } catch (IOException ignored) {
      // The socket is gone either way.
    }
  }
}
