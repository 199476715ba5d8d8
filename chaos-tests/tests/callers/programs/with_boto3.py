"""Posts with boto3. Each call blocks a thread, so only some of a batch are in progress at once."""

import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import boto3
from batches import Batch, batches, report
from botocore.exceptions import BotoCoreError, ClientError

THREADS = 64
client = boto3.client("apigatewaymanagementapi", endpoint_url=f"{os.environ['ENDPOINT']}/dev")


def post(batch: Batch, number: int) -> None:
    try:
        client.post_to_connection(ConnectionId=batch.recipient(number), Data=batch.text(number))
        report("post", number, 200)
    except ClientError as error:
        report("post", number, error.response["ResponseMetadata"]["HTTPStatusCode"], error.response["Error"])
    except BotoCoreError as error:
        report("post", number, -1, type(error).__name__)


with ThreadPoolExecutor(THREADS) as pool:
    for batch in batches():
        list(pool.map(partial(post, batch), batch.numbers))
