"""An application and a collector, built with OpenTelemetry's own libraries.

Prints their addresses, and then each span as a line of JSON. The folder with the collector's certificate is an argument.
"""

import json
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Lock, Thread
from urllib.request import Request, urlopen

import grpc
from opentelemetry import propagate, trace
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as messages
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as services
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult

printing = Lock()


def show(**fields):
    with printing:
        print(json.dumps(fields), flush=True)


def plain(attributes):
    return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in attributes}


def receive(request, protocol):
    for group in request.resource_spans:
        resource = plain(group.resource.attributes)
        for span in (span for scope in group.scope_spans for span in scope.spans):
            show(
                service=resource["service.name"],
                node=resource["service.instance.id"],
                protocol=protocol,
                name=span.name,
                kind=Span.SpanKind.Name(span.kind),
                trace=span.trace_id.hex(),
                span=span.span_id.hex(),
                parent=span.parent_span_id.hex(),
                error=span.status.message if span.status.code == Status.STATUS_CODE_ERROR else None,
                attributes=plain(span.attributes),
                resource=resource,
            )
    response = messages.ExportTraceServiceResponse()
    if resource["service.name"] == "over-quota":
        spans = (span for group in request.resource_spans for scope in group.scope_spans for span in scope.spans)
        response.partial_success.rejected_spans = sum(span.kind == Span.SPAN_KIND_SERVER for span in spans)
        response.partial_success.error_message = "quota exceeded"
    return response


class Collector(services.TraceServiceServicer):
    def Export(self, request, context):
        secret = dict(context.invocation_metadata()).get("authorization")
        return receive(request, f"grpc {secret}")


class Shown(SpanExporter):
    def export(self, spans):
        for span in spans:
            context = span.get_span_context()
            show(
                service="application",
                name=span.name,
                trace=f"{context.trace_id:032x}",
                span=f"{context.span_id:016x}",
                parent=f"{span.parent.span_id:016x}" if span.parent else "",
            )
        return SpanExportResult.SUCCESS


provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(Shown()))
tracer = provider.get_tracer("application")


def handle_event(request, context):
    """The method that nodes call for integrations of type GRPC."""
    with tracer.start_as_current_span("work", context=propagate.extract(dict(context.invocation_metadata()))):
        return b""


class Server(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        if self.path == "/v1/traces":
            secret = self.headers["authorization"]
            answer = receive(messages.ExportTraceServiceRequest.FromString(body), f"http {secret}")
            return self.answer(answer.SerializeToString())
        headers = {name.lower(): value for name, value in self.headers.items()}
        with tracer.start_as_current_span("work", context=propagate.extract(headers)):
            self.work(json.loads(body))
        self.answer(b"")

    def work(self, event):
        """Posts back to the client, through the node that its message names."""
        if "body" not in event:
            return
        message = json.loads(event["body"])
        with tracer.start_as_current_span("post"):
            headers = {}
            propagate.inject(headers)
            url = message["connections"] + event["requestContext"]["connectionId"]
            urlopen(Request(url, message["text"].encode(), headers)).close()

    def answer(self, body):
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = grpc.server(ThreadPoolExecutor(4))
services.add_TraceServiceServicer_to_server(Collector(), server)
handlers = {"HandleEvent": grpc.unary_unary_rpc_method_handler(handle_event)}
server.add_generic_rpc_handlers(
    [grpc.method_handlers_generic_handler("posthorn.v1.IntegrationService", handlers)]
)
certificate, key = (Path(sys.argv[1], name) for name in ("collector.pem", "collector.key"))
credentials = grpc.ssl_server_credentials([(key.read_bytes(), certificate.read_bytes())])
http, https = (ThreadingHTTPServer(("127.0.0.1", 0), Server) for _ in range(2))
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(certificate, key)
https.socket = tls.wrap_socket(https.socket, server_side=True)
show(
    grpc=f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}",
    grpc_tls=f"https://localhost:{server.add_secure_port('127.0.0.1:0', credentials)}",
    http=f"http://127.0.0.1:{http.server_port}",
    http_tls=f"https://localhost:{https.server_port}",
)
server.start()
Thread(target=https.serve_forever).start()
http.serve_forever()
