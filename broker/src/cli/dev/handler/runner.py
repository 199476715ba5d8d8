"""Runs the functions of a file as Lambda functions, for `posthorn dev --handler`."""

import importlib.util
import json
import logging
import os
import socket
import sys
import threading
import time
import traceback
import uuid
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

TIMEOUT_S = 29
file = Path(sys.argv[1])
channel = socket.socket(fileno=os.dup(0))
sending = threading.Lock()
loaded = threading.Event()


def load() -> dict[str, Any]:
    spec = importlib.util.spec_from_file_location(file.stem, file)
    assert spec and spec.loader
    module = importlib.util.module_from_spec(spec)
    sys.modules.setdefault(file.stem, module)
    spec.loader.exec_module(module)
    public = {name: value for name, value in vars(module).items() if not name.startswith("_")}
    return {name: value for name, value in public.items() if callable(value) and not isinstance(value, type)}


def receive() -> None:
    try:
        for line in channel.makefile("rb"):
            threading.Thread(target=answer, args=json.loads(line), daemon=True).start()
    finally:
        os._exit(0)


def answer(number: int, name: str, event: str) -> None:
    loaded.wait()
    line = json.dumps([number, invoke(name, event)]) + "\n"
    with sending:
        channel.sendall(line.encode())


def invoke(name: str, event: str) -> dict[str, str]:
    handler = functions.get(name) or functions.get(name.replace("-", "_"))
    if not handler:
        return {"unknown": f"{file.name} has no function `{name}`. It has: {names}"}
    deadline = time.monotonic() + TIMEOUT_S
    context = SimpleNamespace(
        function_name=name,
        function_version="$LATEST",
        invoked_function_arn=f"arn:aws:lambda:{os.environ['AWS_REGION']}:000000000000:function:{name}",
        memory_limit_in_mb="128",
        aws_request_id=str(uuid.uuid4()),
        get_remaining_time_in_millis=lambda: max(0, int((deadline - time.monotonic()) * 1000)),
    )
    try:
        return {"returned": json.dumps(handler(json.loads(event or "{}"), context), default=encode)}
    except BaseException as error:
        sys.stderr.write(f"{name} failed: {traceback.format_exc()}")
        return {"failed": json.dumps({"errorType": type(error).__name__, "errorMessage": str(error)})}


def encode(value: object) -> Any:
    """Lambda accepts the numbers that boto3 reads from DynamoDB."""
    return float(value) if isinstance(value, Decimal) else json.JSONEncoder().default(value)


# The function and its child processes must not read the calls.
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
os.chdir(file.parent)
sys.path.insert(0, str(file.parent))
# As at Lambda, the root logger already has a handler.
logging.basicConfig()
receiver = threading.Thread(target=receive, daemon=True)
receiver.start()
functions = load()
names = ", ".join(functions) or "none"
print(f"loaded functions: {names}")
loaded.set()
receiver.join()
