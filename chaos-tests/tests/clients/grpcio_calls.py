"""Calls a node with grpcio. The first argument names the function to run."""

import http.client
import json
import os
import queue
import random
import re
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc

case, api, admin, pid, connection_id = sys.argv[1:]
sys.path.insert(0, "../proto")
messages, services = grpc.protos_and_services("posthorn/v1/connection_service.proto")
FAST, SLOW = ([("authorization", f"Bearer {token}")] for token in ("fast", "slow"))
GET = messages.GetConnectionRequest(connection_id=connection_id)
TOO_LARGE = (grpc.StatusCode.INVALID_ARGUMENT.value[0], "PAYLOAD_TOO_LARGE")
OK = (0, "")


def channel(*options: tuple[str, str], compression: grpc.Compression | None = None) -> grpc.Channel:
    return grpc.insecure_channel(api, [("grpc.enable_http_proxy", 0), *options], compression)


def post(text: str) -> object:
    return messages.PostToConnectionRequest(connection_id=connection_id, text=text)


class Stream:
    """A stream of posts that stays open."""

    def __init__(self, stub: object) -> None:
        self.requests: queue.Queue[object] = queue.Queue()
        self.answers = stub.PostToConnections(iter(self.requests.get, None), metadata=FAST)
        self.sequence = 0

    def post(self, text: str) -> tuple[int, str]:
        self.sequence += 1
        self.requests.put(messages.PostToConnectionsRequest(sequence=self.sequence, post=post(text)))
        answer = next(self.answers)
        assert answer.sequence == self.sequence, answer
        return answer.code, answer.reason


def compression() -> None:
    compressed = channel(compression=grpc.Compression.Gzip)
    stub = services.ConnectionServiceStub(compressed)
    stub.PostToConnection(post("a" * 131_072), metadata=FAST)
    stream = Stream(stub)
    assert stream.post("b") == OK
    # The first two are small until they are decompressed.
    for text in ("x" * 140_000, "x" * 20_000_000, random.randbytes(300_000).hex()):
        call = stub.PostToConnection.future(post(text), metadata=FAST)
        assert call.code() == grpc.StatusCode.INVALID_ARGUMENT, call.details()
        assert b"PAYLOAD_TOO_LARGE" in dict(call.trailing_metadata())["grpc-status-details-bin"]
        assert stream.post(text) == TOO_LARGE
    assert stream.post("c") == OK
    assert compressed.unary_unary("/grpc.health.v1.Health/Check")(b"") == b"\x08\x01", "SERVING"


def pushback() -> None:
    policy = {
        "maxAttempts": 2,
        "initialBackoff": "0.01s",
        "maxBackoff": "0.01s",
        "backoffMultiplier": 1,
        "retryableStatusCodes": ["RESOURCE_EXHAUSTED"],
    }
    config = json.dumps({"methodConfig": [{"name": [{}], "retryPolicy": policy}]})
    stub = services.ConnectionServiceStub(channel(("grpc.service_config", config)))
    for text in ("first", "second"):
        stub.PostToConnection(post(text), metadata=SLOW)


def stall() -> None:
    stub = services.ConnectionServiceStub(channel())
    stream = Stream(stub)
    assert stream.post("before") == OK
    os.kill(int(pid), signal.SIGSTOP)
    try:
        calls = [stub.GetConnection.future(GET, metadata=FAST, timeout=0.2) for _ in range(200)]
        assert {call.code() for call in calls[-100:]} == {grpc.StatusCode.DEADLINE_EXCEEDED}
    finally:
        os.kill(int(pid), signal.SIGCONT)
    assert stream.post("after") == OK


def open_connections() -> int:
    server = http.client.HTTPConnection(admin)
    server.request("GET", "/metrics")
    return int(re.findall(rb"(?m)^posthorn_api_connections (\d+)", server.getresponse().read())[0])


def age() -> None:
    stub = services.ConnectionServiceStub(channel())
    done = threading.Event()

    def call() -> None:
        while not done.is_set():
            stub.GetConnection(GET, metadata=FAST)

    streams = []
    with ThreadPoolExecutor() as pool:
        callers = [pool.submit(call) for _ in range(4)]
        # Each stream keeps one connection open.
        while len(streams) < 4 and not done.wait(0.1):
            if open_connections() > len(streams):
                streams.append(Stream(stub))
        done.set()
    for caller in callers:
        caller.result()
    for stream in streams:
        assert stream.post("still open") == OK


globals()[case]()
