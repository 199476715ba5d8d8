"""Clients behind a proxy that cuts all sockets again and again, and connects each client to the next node. Every message
must arrive once, in order, at connections that stay the same."""

import itertools
import queue
import socket
import sys
import threading
from urllib.parse import urlsplit

from azure.messaging.webpubsubclient import WebPubSubClient
from azure.messaging.webpubsubclient.models import CallbackType
from azure.messaging.webpubsubservice import WebPubSubServiceClient

MESSAGES = 300
CLIENTS = 3

key, *endpoints = sys.argv[1:]
sockets = set()


def service(endpoint):
    connection = f"Endpoint={endpoint};AccessKey={key};Version=1.0;"
    return WebPubSubServiceClient.from_connection_string(connection, hub="dev")


def cut(one):
    try:
        one.shutdown(socket.SHUT_RDWR)
    except OSError:
        pass  # It has ended by itself.


def relay(source, target):
    try:
        while data := source.recv(65536):
            target.sendall(data)
    except OSError:
        pass
    cut(source)
    cut(target)


def accept(listener):
    for endpoint in itertools.cycle(endpoints):
        client, _ = listener.accept()
        address = urlsplit(endpoint)
        node = socket.create_connection((address.hostname, address.port))
        sockets.add(client)
        for pair in (client, node), (node, client):
            threading.Thread(target=relay, args=pair, daemon=True).start()


class Inbox:
    def __init__(self, url):
        self.connections, self.received, self.complete = queue.Queue(), [], threading.Event()
        self.client = WebPubSubClient(url, start_timeout=10)
        self.client.subscribe(CallbackType.CONNECTED, lambda event: self.connections.put(event.connection_id))
        self.client.subscribe(CallbackType.GROUP_MESSAGE, self.receive)
        self.client.open()
        self.id = self.connections.get(timeout=30)

    def receive(self, event):
        self.received.append(event.data)
        if event.data == MESSAGES - 1:
            self.complete.set()


listener = socket.create_server(("127.0.0.1", 0))
threading.Thread(target=accept, args=(listener,), daemon=True).start()
token = service(f"http://127.0.0.1:{listener.getsockname()[1]}").get_client_access_token(groups=["room"])
inboxes = [Inbox(token["url"]) for _ in range(CLIENTS)]
room = service(endpoints[1])
for number in range(MESSAGES):
    room.send_to_group("room", number, content_type="application/json")
    if number % 100 == 50:
        for one in list(sockets):
            cut(one)
for inbox in inboxes:
    assert inbox.complete.wait(60), inbox.received[-1:]
    assert inbox.received == list(range(MESSAGES)), inbox.received
    assert inbox.connections.empty(), "a client has another connection"
    inbox.client.close()
assert len(sockets) > CLIENTS, sockets
print("ok")
