"""Runs Lambda functions for `posthorn dev`, one invocation at a time and on the main thread.

The arguments are the file and, for --function, the handler.
"""

from __future__ import annotations

import importlib
import importlib.util
import json
import logging
import os
import queue
import re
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
from urllib.parse import unquote, urlsplit


class LambdaError(Exception):
    """An error of the runtime. The arguments are Lambda's `errorType` and a message."""


class LambdaContext:
    def __init__(self, timeout_s: int) -> None:
        self.function_name = os.environ.get("AWS_LAMBDA_FUNCTION_NAME")
        self.function_version = os.environ.get("AWS_LAMBDA_FUNCTION_VERSION")
        self.memory_limit_in_mb = os.environ.get("AWS_LAMBDA_FUNCTION_MEMORY_SIZE")
        self.log_group_name = os.environ.get("AWS_LAMBDA_LOG_GROUP_NAME")
        self.log_stream_name = os.environ.get("AWS_LAMBDA_LOG_STREAM_NAME")
        self.invoked_function_arn = f"arn:aws:lambda:{os.environ.get('AWS_REGION')}:000000000000:function:{self.function_name}"
        self.aws_request_id = str(uuid.uuid4())
        self.identity = SimpleNamespace(cognito_identity_id=None, cognito_identity_pool_id=None)
        self.client_context = None
        self.tenant_id = None
        self._deadline = time.monotonic() + timeout_s

    def get_remaining_time_in_millis(self) -> int:
        return max(0, int((self._deadline - time.monotonic()) * 1000))

    def w3c(self) -> dict[str, str]:
        """The caller's trace context. Local invocations have none."""
        return {}

    def log(self, message: object) -> None:
        sys.stdout.write(str(message))


def main(file: Path, setting: str | None = None) -> None:
    channel = socket.socket(fileno=os.dup(0))
    calls: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    threading.Thread(target=receive, args=(channel, calls), daemon=True).start()
    prepare(setting or file.name)
    try:
        if "POSTHORN_DEV_EMULATOR" in os.environ:
            redirect_aws(os.environ["POSTHORN_DEV_EMULATOR"], os.environ["POSTHORN_DEV_NODE"])
        functions = load_handler(setting) if setting else load_file(file)
    except Exception as error:
        send(channel, {"crashed": report("loading", as_load_error(error), "")})
        os._exit(1)
    send(channel, {"returned": ""})
    while True:
        name, event, timeout_s = json.loads(calls.get())
        handler = functions.get(name) or functions.get(name.replace("-", "_"))
        if handler:
            send(channel, invoke(handler, name, event, timeout_s))
        else:
            send(channel, {"unknown": f"{file.name} has no function `{name}`. It has: {', '.join(functions) or 'none'}"})


def receive(channel: socket.socket, calls: queue.SimpleQueue[bytes]) -> None:
    """Has its own thread, so that the process ends with `posthorn dev` even during an invocation."""
    try:
        for line in channel.makefile("rb"):
            calls.put(line)
    finally:
        os._exit(0)


def send(channel: socket.socket, outcome: dict[str, str]) -> None:
    channel.sendall(json.dumps(outcome, ensure_ascii=False).encode(errors="replace") + b"\n")


def prepare(setting: str) -> None:
    # The function and its child processes must not read the calls.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.chdir(os.environ["LAMBDA_TASK_ROOT"])
    sys.path.insert(0, os.getcwd())
    os.environ["_HANDLER"] = setting
    os.environ["AWS_EXECUTION_ENV"] = f"AWS_Lambda_python3.{sys.version_info.minor}"
    os.environ["AWS_LAMBDA_LOG_GROUP_NAME"] = f"/aws/lambda/{os.environ['AWS_LAMBDA_FUNCTION_NAME']}"
    os.environ["AWS_LAMBDA_LOG_STREAM_NAME"] = f"{time.strftime('%Y/%m/%d')}/[$LATEST]{uuid.uuid4().hex}"
    # As at Lambda, the root logger already has a handler.
    logging.basicConfig()


def redirect_aws(emulator: str, node: str) -> None:
    """Older versions of boto3 ignore AWS_ENDPOINT_URL, and functions name Amazon's hosts themselves."""
    if not importlib.util.find_spec("botocore"):
        return
    session_class = importlib.import_module("botocore.httpsession").URLLib3Session
    send_request = session_class.send
    warned: set[str] = set()

    def send_locally(session: Any, request: Any) -> Any:
        url = urlsplit(request.url)
        if re.search(r"\.amazonaws\.com(\.cn)?$", url.hostname or ""):
            is_post = "/@connections/" in unquote(url.path)
            if is_post and url.netloc not in warned:
                warned.add(url.netloc)
                print(f"warning: calls of {url.netloc} go to the local cluster. In production, use the event's domainName as the endpoint")
            target = urlsplit(node if is_post else emulator)
            # An emulator needs the original host to recognize the service.
            request.headers["Host"] = target.netloc if is_post else url.netloc
            request.url = url._replace(scheme=target.scheme, netloc=target.netloc).geturl()
        return send_request(session, request)

    session_class.send = send_locally


def load_handler(setting: str) -> dict[str, Any]:
    path, name = setting.rsplit(".", 1)
    module = importlib.import_module(path.replace("/", "."))
    handler = getattr(module, name, None)
    if not callable(handler):
        raise LambdaError("Runtime.HandlerNotFound", f"{getattr(module, '__file__', path)} has no function `{name}`: check HANDLER")
    print(f"loaded {setting}")
    return {os.environ["AWS_LAMBDA_FUNCTION_NAME"]: handler}


def load_file(file: Path) -> dict[str, Any]:
    spec = importlib.util.spec_from_file_location(file.stem, file)
    assert spec and spec.loader
    module = importlib.util.module_from_spec(spec)
    sys.modules.setdefault(file.stem, module)
    spec.loader.exec_module(module)
    public = {name: value for name, value in vars(module).items() if not name.startswith("_")}
    functions = {name: value for name, value in public.items() if callable(value) and not isinstance(value, type)}
    print(f"loaded functions: {', '.join(functions) or 'none'}")
    return functions


def as_load_error(error: Exception) -> Exception:
    if isinstance(error, SyntaxError):
        return LambdaError("Runtime.UserCodeSyntaxError", "".join(traceback.format_exception_only(type(error), error)).strip())
    if isinstance(error, ImportError):
        return LambdaError("Runtime.ImportModuleError", remedy_for(error) or str(error))
    return error


def remedy_for(error: Exception) -> str | None:
    """Says what to install if a module is missing."""
    if not isinstance(error, ModuleNotFoundError):
        return None
    install = f"{sys.executable} -m pip install"
    if error.name in ("boto3", "botocore"):
        return f"Lambda includes boto3, but here you must install it: run `{install} boto3`"
    return f"cannot find the module `{error.name}`: check FOLDER, or install the function's packages with `{install}`"


def invoke(handler: Any, name: str, event: str, timeout_s: int) -> dict[str, str]:
    os.environ["AWS_LAMBDA_FUNCTION_NAME"] = name
    os.environ["AWS_LAMBDA_LOG_GROUP_NAME"] = f"/aws/lambda/{name}"
    os.environ["_X_AMZN_TRACE_ID"] = f"Root=1-{int(time.time()):x}-{os.urandom(12).hex()};Parent={os.urandom(8).hex()};Sampled=0"
    context = LambdaContext(timeout_s)
    try:
        return {"returned": serialize(handler(json.loads(event or "{}"), context))}
    except Exception as error:
        return {"failed": report(name, error, context.aws_request_id)}


def serialize(result: object) -> str:
    if isinstance(result, bytes):
        return result.decode(errors="replace")
    # `json` cannot write a Decimal with all its digits. So it writes a marked string, whose quotes are removed afterwards.
    mark = uuid.uuid4().hex

    def convert(value: object) -> Any:
        if isinstance(value, Decimal):
            return mark + ("NaN" if value.is_nan() else str(value))
        return value.decode() if isinstance(value, bytes) else json.JSONEncoder().default(value)

    try:
        text = json.dumps(as_plain(result), default=convert, ensure_ascii=sys.version_info < (3, 12))
    except Exception as error:
        raise LambdaError("Runtime.MarshalError", f"Unable to marshal response: {error}") from error
    return re.sub(f'"{mark}([^"]*)"', r"\1", text)


def as_plain(value: Any) -> Any:
    """Lambda writes a named tuple as an object, and accepts bytes as a key."""
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, dict):
        return {key.decode() if isinstance(key, bytes) else key: as_plain(item) for key, item in value.items()}
    return [as_plain(item) for item in value] if isinstance(value, (list, tuple)) else value


def report(subject: str, error: Exception, request_id: str) -> str:
    """Prints the error, and returns Lambda's description of it."""
    if isinstance(error, LambdaError):
        kind, message = error.args
        frames = []
        print(f"{subject} failed: {message}", file=sys.stderr)
    else:
        kind = type(error).__name__
        message = str(error)
        frames = traceback.format_list([frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename != __file__])
        print(f"{subject} failed: {traceback.format_exc()}{remedy_for(error) or ''}".rstrip(), file=sys.stderr)
    return json.dumps({"errorMessage": message, "errorType": kind, "requestId": request_id, "stackTrace": frames})


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
