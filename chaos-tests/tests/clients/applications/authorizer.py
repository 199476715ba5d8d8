"""A REQUEST authorizer. AWS's own class reads its event."""

from aws_lambda_powertools.utilities.data_classes import event_source
from aws_lambda_powertools.utilities.data_classes.api_gateway_authorizer_event import (
    APIGatewayAuthorizerRequestEvent,
)

VISITORS = {"adas-token": ("ada", "Allow"), "eves-token": ("eve", "Deny")}


@event_source(data_class=APIGatewayAuthorizerRequestEvent)
def handler(event, context):
    token = event.query_string_parameters["token"]
    if token not in VISITORS:
        raise Exception("Unauthorized")
    name, effect = VISITORS[token]
    statement = {"Action": "execute-api:Invoke", "Effect": effect, "Resource": event.method_arn}
    return {
        "principalId": name,
        "policyDocument": {"Version": "2012-10-17", "Statement": [statement]},
        "context": {"visits": 7},
    }
