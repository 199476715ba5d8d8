"""Publishes each line of standard input to a group, once and in order, also while a node fails.

Generate the stubs as docs/go.md says. Then: python3 publisher.py API STAGE GROUP HOST:PORT...
"""

import json
import sys
import time
import uuid

import grpc
from posthorn.v1 import group_service_pb2 as messages
from posthorn.v1.group_service_pb2_grpc import GroupServiceStub

TRANSIENT = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
}


class Publisher:
    """Calls one node until that fails, and then the next."""

    def __init__(self, addresses: list[str]) -> None:
        # By default, gRPC would wait up to two minutes before it notices that a node is back.
        options = [("grpc.max_reconnect_backoff_ms", 1000)]
        self.nodes = [GroupServiceStub(grpc.insecure_channel(at, options)) for at in addresses]
        self.current = 0

    def publish(self, audience: messages.Audience, data: object) -> messages.PublishResponse:
        key, give_up_at = uuid.uuid4().hex, time.monotonic() + 30
        request = messages.PublishRequest(audience=audience, json=json.dumps(data), idempotency_key=key)
        while True:
            node = self.current
            try:
                return self.nodes[node].Publish(request, timeout=2)
            except grpc.RpcError as error:
                trailers = dict(error.trailing_metadata() or ())
                pause = int(trailers.get("grpc-retry-pushback-ms", 100)) / 1000
                if error.code() not in TRANSIENT or not 0 <= pause < give_up_at - time.monotonic():
                    raise
                self.current = (node + 1) % len(self.nodes)
                time.sleep(pause)


if __name__ == "__main__":
    api, stage, group, *addresses = sys.argv[1:]
    publisher = Publisher(addresses)
    for line in sys.stdin:
        publisher.publish(messages.Audience(api_id=api, stage=stage, group=group), line.rstrip("\n"))
