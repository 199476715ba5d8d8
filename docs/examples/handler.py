"""Receives events by gRPC: users may join their own cart, and the event `greet` gets a reply.

    pip install grpcio-tools
    python3 -m grpc_tools.protoc -I proto --python_out=docs/examples --grpc_python_out=docs/examples proto/posthorn/v1/*.proto
    python3 docs/examples/handler.py HOST:PORT
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
from posthorn.v1.integration_service_pb2 import HandleEventRequest, HandleEventResponse, Header
from posthorn.v1.integration_service_pb2_grpc import add_IntegrationServiceServicer_to_server


class Handler:
    def HandleEvent(self, event: HandleEventRequest, _: grpc.ServicerContext) -> HandleEventResponse:
        user = event.context.user_id
        if event.route_key == "$connect":
            return HandleEventResponse(headers=[Header(name="Posthorn-Group", value="news")])
        if event.route_key == "$disconnect":
            return HandleEventResponse()
        if event.route_key == "$mayJoin":
            is_own = json.loads(event.message.text)["group"] == f"cart-{user}"
            return HandleEventResponse(status=200 if is_own else 403)
        if event.message.event == "greet":
            return HandleEventResponse(text=json.dumps({"hello": user}))
        return HandleEventResponse(status=404)


server = grpc.server(ThreadPoolExecutor(max_workers=16))
add_IntegrationServiceServicer_to_server(Handler(), server)
print("listening on port", server.add_insecure_port(sys.argv[1]), flush=True)
server.start()
try:
    server.wait_for_termination()
except KeyboardInterrupt:
    # Otherwise the process hangs if a call arrives while Python exits.
    server.stop(grace=5).wait()
