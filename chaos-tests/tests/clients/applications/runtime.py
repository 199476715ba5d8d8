"""Serves the functions of the modules beside this file by Lambda's Invoke API. Their names are `MODULE-FUNCTION`.

Like one instance of Lambda's own runtime, it runs one invocation at a time, on the main thread. It prints its port.
"""

import asyncio
import importlib
import json
import re
import traceback
from http.server import BaseHTTPRequestHandler, HTTPServer


class Invoke(BaseHTTPRequestHandler):
    def do_POST(self):
        name = re.fullmatch("/2015-03-31/functions/([a-z]+)-([a-z_]+)/invocations", self.path)
        event = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(200)
        try:
            answer = getattr(importlib.import_module(name[1]), name[2])(event, None)
        except Exception as error:
            self.send_header("x-amz-function-error", "Unhandled")
            answer = {
                "errorMessage": str(error),
                "errorType": type(error).__name__,
                "stackTrace": traceback.format_tb(error.__traceback__),
            }
        answer = json.dumps(answer).encode()
        self.send_header("content-length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass


asyncio.set_event_loop(asyncio.new_event_loop())
server = HTTPServer(("127.0.0.1", 0), Invoke)
print(server.server_port, flush=True)
server.serve_forever()
