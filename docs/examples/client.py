"""A WebSocket client that reconnects, and prints each message.

    pip install websockets
    python3 client.py wss://ws.example.com/chat/prod?name=ann
"""

import asyncio
import random
import sys
import time

import websockets

FIRST_WAIT_S = 0.5
WAIT_MAX_S = 30
# After a connection that lasted this long, waiting times start again with the shortest.
STABLE_S = 10
# A frozen node or a lost network closes no socket. With these, the client notices within ten seconds.
HEARTBEAT = {"ping_interval": 4, "ping_timeout": 5, "close_timeout": 1}

# Close codes after which the client does not reconnect: the connection was closed on purpose, or the client exceeded a
# limit. Add your backend's own codes (4000 to 4999) if they mean this.
FINAL = {1000, 1008}
# With this reason, code 1008 means: reconnect with a new token.
TOKEN_EXPIRED = "Token expired"
# If a handshake is rejected with one of these, a later one may succeed.
RETRYABLE = {429, 500, 502, 503, 504}


async def stay_connected(url):
    """`url` may be a function. It is called for each connection, so that each can have a new token."""
    attempts = 0
    while True:
        opened = time.monotonic()
        retry_after, reason = None, ""
        try:
            async with websockets.connect(url() if callable(url) else url, **HEARTBEAT) as socket:
                # The connection has a new ID, so the backend needs the client's subscriptions again.
                print("connected", flush=True)
                async for message in socket:
                    print(message, flush=True)
            code, reason = socket.close_code, socket.close_reason
        except websockets.ConnectionClosed as closed:
            if closed.rcvd:
                code, reason = closed.rcvd.code, closed.rcvd.reason
            else:
                code = 1006
        except websockets.InvalidStatus as refused:
            if refused.response.status_code not in RETRYABLE:
                raise
            code, retry_after = 1006, refused.response.headers.get("Retry-After")
        except (OSError, websockets.InvalidMessage):
            # The connection failed before the end of the handshake.
            code = 1006
        if code in FINAL and reason != TOKEN_EXPIRED:
            return code
        if time.monotonic() - opened > STABLE_S:
            attempts = 0
        # Random, so that clients that lost the same node do not return at the same moment. `Retry-After` is
        # already random.
        longest = min(WAIT_MAX_S, FIRST_WAIT_S * 2 ** min(attempts, 10))
        wait = float(retry_after) if retry_after else random.uniform(0, longest)
        attempts += 1
        print(f"{code}: again in {wait:.1f} s", flush=True)
        await asyncio.sleep(wait)


if __name__ == "__main__":
    print("ended with", asyncio.run(stay_connected(sys.argv[1])))
