"""A chat room: each message goes to all other members.

    pip install boto3
    python3 backend.py 127.0.0.1:9000 http://127.0.0.1:8081/dev/dev
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import boto3
from botocore.config import Config

# boto3 signs with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Any region works.
# It repeats a failed post with the same key. By default, it would first wait a minute for a frozen node.
config = Config(region_name="us-east-1", connect_timeout=3, read_timeout=3)
posthorn = boto3.client("apigatewaymanagementapi", endpoint_url=sys.argv[2], config=config)

# Names by connection ID. If your backend has several processes, use a shared database instead.
members = {}


def connect(connection_id, event):
    name = event.get("queryStringParameters", {}).get("name")
    if not name:
        return 400, {"message": "say who you are: ?name=…"}
    members[connection_id] = name
    return 200, None


def message(connection_id, event):
    said = json.loads(event["body"])
    text = json.dumps({"from": members[connection_id], "text": said["text"]})
    others = [member for member in list(members) if member != connection_id]
    return 200, {"heard_by": sum(post(member, text) for member in others)}


def disconnect(connection_id, event):
    # May be called twice for the same connection.
    members.pop(connection_id, None)
    return 200, None


def post(connection_id, text):
    """Returns whether the message was accepted."""
    try:
        posthorn.post_to_connection(ConnectionId=connection_id, Data=text.encode())
        return True
    except posthorn.exceptions.GoneException:
        # The connection has ended. `$disconnect` is also called, but possibly later.
        members.pop(connection_id, None)
        return False


class Backend(BaseHTTPRequestHandler):
    # With HTTP/1.1, Posthorn can reuse its connections.
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        event = json.loads(self.rfile.read(int(self.headers["content-length"])))
        handlers = {"CONNECT": connect, "MESSAGE": message, "DISCONNECT": disconnect}
        context = event["requestContext"]
        status, answer = handlers[context["eventType"]](context["connectionId"], event)
        body = b"" if answer is None else json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


host, port = sys.argv[1].split(":")
server = ThreadingHTTPServer((host, int(port)), Backend)
print("listening", flush=True)
server.serve_forever()
