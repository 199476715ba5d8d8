"""A function that uses SQS as it would at AWS: it names no endpoint and no credentials."""

from typing import Any

import boto3


def connect(event: dict[str, Any], _context: object) -> dict[str, int]:
    session = boto3.Session()
    own = session.get_credentials()
    signer = event["requestContext"]["identity"]["accessKey"]
    text = f"{signer} has connected, says {own.access_key} with the token {own.token or None}"
    sqs = session.client("sqs")
    sqs.send_message(QueueUrl=sqs.get_queue_url(QueueName="jobs")["QueueUrl"], MessageBody=text)
    return {"statusCode": 200}
