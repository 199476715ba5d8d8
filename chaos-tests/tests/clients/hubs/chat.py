"""Uses the published SDKs for servers and clients against three nodes. Ends with an error if anything is not as expected."""

import queue
import sys

from azure.messaging.webpubsubclient import WebPubSubClient, WebPubSubClientCredential
from azure.messaging.webpubsubclient.models import CallbackType, WebPubSubDataType
from azure.messaging.webpubsubservice import WebPubSubServiceClient

key, *endpoints = sys.argv[1:]
services = [
    WebPubSubServiceClient.from_connection_string(f"Endpoint={endpoint};AccessKey={key};Version=1.0;", hub="chat")
    for endpoint in endpoints
]


class Client:
    """A client whose messages wait in a queue."""

    def __init__(self, node, user):
        roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"]
        url = lambda: services[node].get_client_access_token(user_id=user, roles=roles)["url"]
        self.inbox, self.ids = queue.Queue(), queue.Queue()
        self.client = WebPubSubClient(WebPubSubClientCredential(url))
        self.client.subscribe(CallbackType.CONNECTED, lambda event: self.ids.put(event.connection_id))
        self.client.subscribe(CallbackType.GROUP_MESSAGE, lambda event: self.inbox.put((event.group, event.data)))
        self.client.subscribe(CallbackType.SERVER_MESSAGE, lambda event: self.inbox.put(("server", event.data)))
        self.client.open()
        self.id = self.ids.get(timeout=30)

    def expect(self, *message):
        assert (received := self.inbox.get(timeout=30)) == message, received


clients = [Client(node, f"user-{node}") for node in range(len(services))]
for client in clients:
    client.client.join_group("room")
for client in clients:
    client.client.send_to_group("room", {"from": client.id}, WebPubSubDataType.JSON)
    for other in clients:
        other.expect("room", {"from": client.id})
for service in services:
    service.send_to_all("all", content_type="text/plain")
    service.send_to_group("room", {"to": "the room"}, content_type="application/json")
    service.send_to_user("user-1", "one", content_type="text/plain")
    for client in clients:
        client.expect("server", "all")
        client.expect("room", {"to": "the room"})
    clients[1].expect("server", "one")
assert services[0].connection_exists(clients[2].id) and not services[0].group_exists("empty")
for options in {}, {"maxpagesize": 1}:
    members = services[0].list_connections(group="room", **options)
    assert {member.connection_id for member in members} == {client.id for client in clients}
services[2].remove_user_from_group("room", "user-0")
services[1].send_to_group("room", "members", content_type="text/plain")
for client in clients[1:]:
    client.expect("room", "members")
services[1].close_connection(clients[0].id)
assert clients[0].ids.get(timeout=30) != clients[0].id
for client in clients:
    client.client.close()
print("ok")
