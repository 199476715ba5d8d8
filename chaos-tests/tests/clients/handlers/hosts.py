"""Names Amazon's hosts itself, as older versions of boto3 do."""

import socket

import boto3

resolve = socket.getaddrinfo


def resolve_loopback(host, *rest):
    """Even without the redirect, no request may leave this machine."""
    assert host.startswith("127."), host
    return resolve(host, *rest)


socket.getaddrinfo = resolve_loopback


def handler(event, _context):
    boto3.client("dynamodb", endpoint_url="https://dynamodb.us-east-1.amazonaws.com").list_tables()
    api = boto3.client("apigatewaymanagementapi", endpoint_url="https://dev.execute-api.us-east-1.amazonaws.com/dev")
    api.post_to_connection(ConnectionId=event["body"], Data=b"python")
    return {"statusCode": 500, "body": "failed on purpose"}
