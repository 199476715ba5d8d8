"""python hub.py CONNECTION_STRING NAME: a chat room. Sends each line of standard input to the others."""

import sys
import time

from azure.messaging.webpubsubclient import WebPubSubClient, WebPubSubClientCredential
from azure.messaging.webpubsubclient.models import CallbackType, OnGroupDataMessageArgs, WebPubSubDataType
from azure.messaging.webpubsubservice import WebPubSubServiceClient

connection_string, name = sys.argv[1:]
roles = ["webpubsub.joinLeaveGroup.room", "webpubsub.sendToGroup.room"]
# In an application, this part runs in the backend: it decides who the user is.
service = WebPubSubServiceClient.from_connection_string(connection_string, hub="dev")
credential = WebPubSubClientCredential(lambda: service.get_client_access_token(user_id=name, roles=roles)["url"])


def show(event: OnGroupDataMessageArgs) -> None:
    print(f"{event.from_user_id}: {event.data}", flush=True)


def send(text: str, ack_id: int) -> None:
    """A message that is sent again with its `ack_id` arrives once. The library's own retries would forget that ID."""
    for attempts_left in reversed(range(30)):
        try:
            client.send_to_group("room", text, WebPubSubDataType.TEXT, no_echo=True, ack_id=ack_id)
            return
        except Exception:  # The library also passes on the errors of its socket.
            if not attempts_left:
                raise
            time.sleep(1)


# With the default of 30 s, a client that cannot return at once may lose its connection.
client = WebPubSubClient(credential, start_timeout=10, message_retry_total=0)
with client:
    client.subscribe(CallbackType.GROUP_MESSAGE, show)
    client.join_group("room")
    print(f"{name} is in the room", flush=True)
    # These IDs begin far above those of the library.
    for ack_id, line in enumerate(sys.stdin, start=1_000_000):
        send(line.rstrip("\n"), ack_id)
