"""Runs moto with the tables of the applications. It prints moto's URL. Then each line that it reads is the name of a
table, and maybe an item to put there. It prints the table's items.
"""

import json
import logging
import sys

import boto3
from moto.server import ThreadedMotoServer

# Otherwise, it prints every request.
logging.getLogger("werkzeug").setLevel(logging.WARNING)
server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
server.start()
host, port = server.get_host_and_port()
endpoint = f"http://{host}:{port}"
dynamodb = boto3.client(
    "dynamodb",
    region_name="eu-west-1",
    endpoint_url=endpoint,
    aws_access_key_id="setup",
    aws_secret_access_key="setup",
)


def create_table(name, *keys, **indexes):
    def key_schema(*attributes):
        return [{"AttributeName": key, "KeyType": kind} for key, kind in zip(attributes, ["HASH", "RANGE"])]

    arguments = {}
    if indexes:
        arguments["GlobalSecondaryIndexes"] = [
            {"IndexName": index, "KeySchema": key_schema(attribute), "Projection": {"ProjectionType": "ALL"}}
            for index, attribute in indexes.items()
        ]
    dynamodb.create_table(
        TableName=name,
        KeySchema=key_schema(*keys),
        AttributeDefinitions=[
            {"AttributeName": attribute, "AttributeType": "S"} for attribute in [*keys, *indexes.values()]
        ],
        BillingMode="PAY_PER_REQUEST",
        **arguments,
    )


create_table("connections", "connectionId")
create_table("visits", "connectionId")
create_table("Connections", "id")
create_table("SubscriptionOperations", "subscriptionId")
create_table("Subscriptions", "event", "subscriptionId")
create_table("graphql_connections", "id")
create_table("graphql_subscriptions", "id", ConnectionIndex="connectionId", TopicIndex="topic")
print(endpoint, flush=True)
for line in sys.stdin:
    table, _, item = line.strip().partition(" ")
    if item:
        dynamodb.put_item(TableName=table, Item=json.loads(item))
    print(json.dumps(dynamodb.scan(TableName=table)["Items"]), flush=True)
