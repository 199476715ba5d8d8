"""An ASGI application, which Mangum runs behind API Gateway. Mangum keeps each connection's scope in DynamoDB, and posts
what the application sends to `https://{domainName}/{stage}`.
"""

from mangum import Mangum
from starlette.applications import Starlette
from starlette.endpoints import WebSocketEndpoint
from starlette.routing import WebSocketRoute


class Greeter(WebSocketEndpoint):
    encoding = "text"

    async def on_receive(self, websocket, data):
        authorizer = websocket.scope["aws"]["event"]["requestContext"]["authorizer"]
        await websocket.send_text(f"{data}, {authorizer['principalId']}")


app = Starlette(routes=[WebSocketRoute("/", Greeter)])
handler = Mangum(app, lifespan="off", log_level="warning", dsn="dynamodb://connections")
