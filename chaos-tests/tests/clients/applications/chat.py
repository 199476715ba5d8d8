"""A chat with Chalice, AWS's framework for Python. Chalice posts to the host that API Gateway gives an API, so it must be
configured to post to the nodes.
"""

import os

import boto3
from chalice import Chalice, WebsocketDisconnectedError

app = Chalice(app_name="chat")
app.experimental_feature_flags.add("WEBSOCKETS")
app.websocket_api.session = boto3.Session()
app.websocket_api.configure(os.environ["API_HOST"], "dev")
table = boto3.resource("dynamodb").Table(os.environ["TABLE_NAME"])


@app.on_ws_connect()
def connect(event):
    table.put_item(Item={"connectionId": event.connection_id})


@app.on_ws_message()
def message(event):
    for item in table.scan()["Items"]:
        try:
            app.websocket_api.send(item["connectionId"], event.json_body["data"])
        except WebsocketDisconnectedError as error:
            table.delete_item(Key={"connectionId": error.connection_id})


@app.on_ws_disconnect()
def disconnect(event):
    table.delete_item(Key={"connectionId": event.connection_id})
