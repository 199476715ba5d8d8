"""Nodes that follow a script of failure-cases.json, and servers that stand for wrong ports."""

import json
import signal
import socket
import ssl
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import repeat
from types import SimpleNamespace

STATUSES = {"unavailable": 503, "deadline_exceeded": 504, "resource_exhausted": 429, "not_found": 404, "internal": 500}
FOREIGN_REPLIES = {
    "clients": (405, '{"message":"a WebSocket handshake must be a GET request"}'),
    "admin": (404, ""),
    "stranger": (200, '{"ok":true}'),
    "web_page": (200, "<h1>Welcome</h1>"),
}


class Server(ThreadingHTTPServer):
    request_queue_size = 128


class ScriptedNode(BaseHTTPRequestHandler):
    def do_POST(self):
        step = next(self.server.script, {})
        is_read = step.get("fault") != "too_large"
        body = json.loads(self.rfile.read(int(self.headers["content-length"]))) if is_read else {}
        self.server.requests.append(SimpleNamespace(node=self.server, headers=self.headers, body=body))
        match step:
            case {"fault": fault}:
                self.fail(fault, body)
            case {"foreign": (status, text)}:
                self.answer(status, text, step)
            case {"reply": reply}:
                self.answer(200, json.dumps(reply), step)
            case {"later_release": True}:
                self.answer(200, '{"added":1}', step)
            case {"code": code}:
                error = {"code": code, "message": step.get("message", "scripted")}
                self.answer(STATUSES.get(code, 400), json.dumps(error), step)
            case _:
                self.answer(200, self.success(body, step), step)

    def fail(self, fault, body):
        head = "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n"
        match fault:
            case "silence":
                self.rfile.read()
            case "cancel":
                # As Ctrl-C does, this interrupts a plain call, and lets asyncio's runner cancel its task.
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
                self.rfile.read()
            case "proxy":
                self.answer(502, "Bad Gateway", {})
            case "proxy_error":
                self.answer(500, "Internal Server Error", {})
            case "too_large":
                self.answer(400, '{"code":"invalid_argument"}', {"reason": "PAYLOAD_TOO_LARGE"})
            case "slow_head":
                self.trickle(head + self.success(body, {}))
            case "slow_body":
                self.wfile.write(head.encode())
                self.trickle(self.success(body, {}))
            case _:
                assert fault == "break"

    def success(self, body, step):
        if self.path.endswith(("/PostToConnection", "/DrainNode")):
            return "{}"
        results = step.get("results", [{"code": 0}] * len(body.get("publishes", [])))
        reached = {"unknownNodes": step.get("unknown_nodes", 0), "unreachedCells": step.get("unreached_cells", 0)}
        reached["absentCells"] = step.get("absent_cells", 0)
        reply = {"reached": reached, "values": [], "nextPageToken": ""}
        return json.dumps(reply | {"results": [{"reason": "", "message": ""} | result for result in results]})

    def trickle(self, text):
        with suppress(OSError):
            for character in text:
                self.wfile.write(character.encode())
                time.sleep(0.2)

    def answer(self, status, text, step):
        self.send_response(status)
        headers = {"reason": "Posthorn-Reason", "pushback": "grpc-retry-pushback-ms", "later_release": "Posthorn-Reply"}
        for field, header in headers.items():
            if field in step:
                self.send_header(header, step[field])
        self.send_header("Content-Length", len(text))
        self.end_headers()
        self.wfile.write(text.encode())


class TlsPort(BaseHTTPRequestHandler):
    """Like a node, and unlike OpenSSL, it answers plain HTTP with an alert."""

    def handle(self):
        self.rfile.read(5)
        self.wfile.write(bytes.fromhex("15030300020232"))


class PlainPort(BaseHTTPRequestHandler):
    def handle(self):
        self.rfile.read(5)
        self.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")


def start_node(cleanup, script, requests, tls=None, handler=ScriptedNode):
    server = cleanup.enter_context(Server(("127.0.0.1", 0), handler))
    server.script, server.requests = script, requests
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=[0.01]).start()
    cleanup.callback(server.shutdown)
    return server.server_port


def start_wrong_port(cleanup, kind, certificate):
    if kind in FOREIGN_REPLIES:
        return start_node(cleanup, repeat({"foreign": FOREIGN_REPLIES[kind]}), [])
    if kind == "certificate":
        tls = server_tls(certificate)
        tls.verify_mode = ssl.CERT_REQUIRED
        return start_node(cleanup, iter([]), [], tls)
    return start_node(cleanup, iter([]), [], handler={"tls": TlsPort, "plain": PlainPort}[kind])


def server_tls(certificate):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, certificate.with_name("key"))
    return tls


def closed_port(cleanup):
    held = cleanup.enter_context(socket.socket())
    held.bind(("127.0.0.1", 0))
    return held.getsockname()[1]
