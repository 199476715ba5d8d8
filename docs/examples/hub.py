"""python hub.py CONNECTION_STRING NAME: a chat room. Sends each line of standard input to the others."""

import sys

from azure.messaging.webpubsubclient import WebPubSubClient, WebPubSubClientCredential
from azure.messaging.webpubsubclient.models import CallbackType, OnGroupDataMessageArgs, WebPubSubDataType
from azure.messaging.webpubsubservice import WebPubSubServiceClient

connection_string, name = sys.argv[1:]
roles = ["webpubsub.joinLeaveGroup.room", "webpubsub.sendToGroup.room"]
# In an application, this part runs in the backend: it decides who the user is.
service = WebPubSubServiceClient.from_connection_string(connection_string, hub="dev")
credential = WebPubSubClientCredential(lambda: service.get_client_access_token(user_id=name, roles=roles)["url"])


def show(event: OnGroupDataMessageArgs) -> None:
    # The library forgets `no_echo` when it sends a message again.
    if event.from_user_id != name:
        print(f"{event.from_user_id}: {event.data}", flush=True)


# With the default of 30 s, a client that cannot return at once may lose its connection.
client = WebPubSubClient(credential, start_timeout=10)
with client:
    client.subscribe(CallbackType.GROUP_MESSAGE, show)
    client.join_group("room")
    print(f"{name} is in the room", flush=True)
    for line in sys.stdin:
        client.send_to_group("room", line.rstrip("\n"), WebPubSubDataType.TEXT, no_echo=True)
