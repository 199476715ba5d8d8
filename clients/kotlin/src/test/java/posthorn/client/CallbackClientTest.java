// The library as a program in Java sees it.

package posthorn.client;

import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertTrue;

import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import org.junit.After;
import org.junit.Test;

public class CallbackClientTest {
    private final FakeNode node = new FakeNode();
    private final BlockingQueue<String> calls = new LinkedBlockingQueue<>();
    private final ExecutorService executor = Executors.newSingleThreadExecutor(task -> new Thread(task, "app"));
    private final CallbackClient client = new CallbackClient(node::getUrl, () -> "a token", new Options(), executor, this::onEvent);

    @After
    public void stop() {
        client.close();
        node.close();
        executor.shutdown();
    }

    @Test
    public void aJoinGetsItsMessagesUntilItLeaves() throws InterruptedException {
        CallbackClient.Membership membership = client.join("room", this::onEvent);
        expect("joined room");
        node.publish("room", 7);
        expect("7");
        membership.leave();
        node.next("leaveGroup");
        assertTrue(node.getHandshakes().take().contains("bearer.a%20token"));
        assertEquals(State.OPEN, client.getStatus().getState());
    }

    @Test
    public void aRejectedJoinGetsAFailure() throws InterruptedException {
        client.join("secret", 5, null, this::onEvent);
        expect("rejected: join secret: no");
    }

    @Test
    public void callbacksGetRepliesAndErrors() throws InterruptedException {
        client.request("echo", Data.json("{\"bid\":5}"), (reply, error) -> record(reply.asText()));
        expect("{\"bid\":5}");
        client.request("$invalid", Data.EMPTY, (reply, error) -> record(error.getCode().getWords()));
        expect("not sent");
        CallbackClient.GroupRequestOptions options = new CallbackClient.GroupRequestOptions();
        options.setTransient(true);
        client.sendToGroup("secret", Data.bytes(new byte[] {1}), options, (reply, error) -> record(error.getReason()));
        expect("Forbidden");
        assertEquals("true", String.valueOf(node.next("sendToGroup").get("transient")));
    }

    @Test
    public void anExceptionOfAListenerIsReportedAndTheJoinGoesOn() throws InterruptedException {
        client.join("room", event -> {
            throw new IllegalStateException(event instanceof Joined ? "first" : "second");
        });
        expect("first");
        node.publish("room", 1);
        expect("second");
    }

    @Test
    public void withRetryHandlersAListenerGetsItsFailureAndTheMessageAgain() throws InterruptedException {
        Options options = new Options();
        options.setRetryHandlers(true);
        AtomicBoolean isLocked = new AtomicBoolean(true);
        CallbackClient.Listener listener = event -> {
            if (event instanceof Message && isLocked.getAndSet(false)) {
                throw new IllegalStateException("locked");
            }
            onEvent(event);
        };
        try (FakeNode other = new FakeNode();
                CallbackClient retrying = new CallbackClient(other::getUrl, null, options, executor, listener)) {
            retrying.join("room", listener);
            expect("joined room");
            other.publish(null, 1);
            other.publish(null, 2);
            expect("locked");
            expect("1");
            expect("2");
        }
    }

    private void onEvent(Event event) {
        if (event instanceof Joined) {
            record("joined " + event.getGroup());
        } else if (event instanceof Message) {
            record(((Message) event).getData().asText());
        } else if (event instanceof Failure) {
            record(((Failure) event).getError().getMessage());
        }
    }

    /** With assertions, coroutines add their own name to that of the thread. */
    private void record(String text) {
        calls.add(Thread.currentThread().getName().split(" ")[0] + ": " + text);
    }

    private void expect(String text) throws InterruptedException {
        assertEquals("app: " + text, calls.poll(30, TimeUnit.SECONDS));
    }
}
