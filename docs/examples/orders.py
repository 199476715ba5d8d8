"""A backend that places each order once, however often its request is repeated: python3 orders.py DATABASE PORT"""

import json
import sqlite3
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

database = sqlite3.connect(sys.argv[1], check_same_thread=False)
database.execute("PRAGMA journal_mode = WAL")
database.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, key TEXT NOT NULL UNIQUE, item TEXT)")
lock = threading.Lock()


def place_order(key: str, item: str) -> dict[str, object]:
    # The first attempt may still be running, so the unique column decides, and not a lookup before the write.
    with lock, database:
        database.execute("INSERT INTO orders (key, item) VALUES (?, ?) ON CONFLICT (key) DO NOTHING", (key, item))
        order, item = database.execute("SELECT id, item FROM orders WHERE key = ?", (key,)).fetchone()
    return {"order": order, "item": item}


class Events(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        key = event["requestContext"].get("idempotencyKey")
        reply = json.dumps(place_order(key, event["body"]) if key else {"error": "set repeat: true"}).encode()
        self.send_response(200 if key else 400)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)


ThreadingHTTPServer.request_queue_size = 1024
server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Events)
print(f"http://127.0.0.1:{server.server_port}/", flush=True)
server.serve_forever()
