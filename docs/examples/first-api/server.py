"""The backend of server.js in Python. "Backends with gRPC" has the command that generates its stubs."""

import json
from concurrent.futures import ThreadPoolExecutor

import grpc
from posthorn.v1.integration_service_pb2 import HandleEventRequest, HandleEventResponse
from posthorn.v1.integration_service_pb2_grpc import add_IntegrationServiceServicer_to_server


class Backend:
    def HandleEvent(self, event: HandleEventRequest, _: grpc.ServicerContext) -> HandleEventResponse:
        print(event.route_key, event.context.connection_id)
        if event.route_key in ("$connect", "$disconnect"):
            return HandleEventResponse(status=200)
        if event.route_key != "sendmessage":
            return HandleEventResponse(text="unknown action")

        sender = event.context.user_id or event.context.connection_id
        return HandleEventResponse(text=f"{sender} said: {json.loads(event.message.text)['text']}")


server = grpc.server(ThreadPoolExecutor(max_workers=16))
add_IntegrationServiceServicer_to_server(Backend(), server)
server.add_insecure_port("127.0.0.1:9000")
server.start()
print("listening")
try:
    server.wait_for_termination()
except KeyboardInterrupt:
    # Otherwise the process hangs if a call arrives while Python exits.
    server.stop(grace=5).wait()
