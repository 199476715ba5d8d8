"""Runs one invocation with AWS's runtime client, and writes the outcome into a file.

Arguments: the handler, the event and that file.
"""

import json
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from awslambdaric import bootstrap
from awslambdaric.lambda_runtime_marshaller import LambdaMarshaller

handler, event, output = sys.argv[1:]


def finish(is_error, body):
    Path(output).write_text(json.dumps([is_error, body.decode() if isinstance(body, bytes) else body]))
    os._exit(0)


os.environ["AWS_EXECUTION_ENV"] = f"AWS_Lambda_python3.{sys.version_info.minor}"
sys.path.insert(0, os.getcwd())
request = SimpleNamespace(
    invoke_id="id",
    event_body=event.encode(),
    content_type="application/json",
    invoked_function_arn="arn",
    deadline_time_in_ms=int(time.time() * 1000) + 29_000,
    **dict.fromkeys(["invocation_id", "client_context", "cognito_identity", "tenant_id", "x_amzn_trace_id"]),
)
transport = SimpleNamespace(
    marshaller=LambdaMarshaller(),
    wait_next_invocation=lambda: request,
    post_invocation_result=lambda _id, body, *_rest: finish(False, body),
    post_invocation_error=lambda _id, body, *_rest: finish(True, body),
    post_init_error=lambda error, *_rest: finish(True, json.dumps(error)),
)
bootstrap.run(handler, transport)
