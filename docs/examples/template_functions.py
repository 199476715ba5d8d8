"""The Lambda functions of template.yaml."""

import json
import os
from typing import Any


def connect(_event: dict[str, Any], _context: object) -> dict[str, Any]:
    return {"statusCode": 200}


def send(event: dict[str, Any], _context: object) -> dict[str, Any]:
    text = json.loads(event["body"])["text"]
    return {"statusCode": 200, "body": f"{os.environ['ROOM']}: {text}"}
