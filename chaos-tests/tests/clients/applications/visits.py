"""Keeps what happened to each connection in a table. AWS's own models parse the events."""

import boto3
from aws_lambda_powertools.utilities.parser import parse
from aws_lambda_powertools.utilities.parser.models import (
    APIGatewayWebSocketConnectEventModel,
    APIGatewayWebSocketDisconnectEventModel,
    APIGatewayWebSocketMessageEventModel,
)

MODELS = {
    "CONNECT": APIGatewayWebSocketConnectEventModel,
    "MESSAGE": APIGatewayWebSocketMessageEventModel,
    "DISCONNECT": APIGatewayWebSocketDisconnectEventModel,
}
table = boto3.resource("dynamodb").Table("visits")


def handler(event, context):
    event = parse(event=event, model=MODELS[event["requestContext"]["eventType"]])
    context = event.request_context
    update(context.connection_id, context.event_type, describe(event, context))
    return {"statusCode": 200, "body": context.event_type}


def describe(event, context):
    if context.event_type == "CONNECT":
        return context.identity.user_agent
    if context.event_type == "MESSAGE":
        return event.body
    return f"{context.disconnect_status_code} {context.disconnect_reason}"


def update(connection, name, value):
    table.update_item(
        Key={"connectionId": connection},
        UpdateExpression="SET #name = :value",
        ExpressionAttributeNames={"#name": name},
        ExpressionAttributeValues={":value": value},
    )
