"""Posts with grpcio."""

import contextlib
import os
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import grpc
from batches import Batch, batches, report

sys.path.append(os.environ["PROTO"])
messages, services = grpc.protos_and_services("posthorn/v1/connection_service.proto")
METADATA = [("authorization", f"Bearer {os.environ['TOKEN']}")]
scheme, address = os.environ["ENDPOINT"].split("://")
if scheme == "https":
    channel = grpc.secure_channel(address, grpc.ssl_channel_credentials())
else:
    channel = grpc.insecure_channel(address)
stub = services.ConnectionServiceStub(channel)


def post(batch: Batch, number: int) -> object:
    return messages.PostToConnectionRequest(connection_id=batch.recipient(number), text=batch.text(number))


def outcome(call: Any) -> str:
    details = dict(call.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    reason = re.search(rb"([A-Z_]+)\x12\x08posthorn", details)
    return f"{call.code().value[0]} {reason[1].decode() if reason else repr(call.details())}"


def stream(batch: Batch, index: int) -> None:
    numbers = batch.numbers[index :: batch.streams]
    requests = (messages.PostToConnectionsRequest(sequence=number, post=post(batch, number)) for number in numbers)
    call = stub.PostToConnections(requests, metadata=METADATA)
    time.sleep(batch.read_after_s)
    with contextlib.suppress(grpc.RpcError):
        for response in call:
            report("post", response.sequence, response.code, response.reason)
    report("stream", index, outcome(call))


for batch in batches():
    if batch.streams:
        with ThreadPoolExecutor(batch.streams) as pool:
            list(pool.map(partial(stream, batch), range(batch.streams)))
    else:
        calls = [stub.PostToConnection.future(post(batch, number), metadata=METADATA) for number in batch.numbers]
        for number, call in zip(batch.numbers, calls):
            report("post", number, outcome(call))
