import os
import threading

released = threading.Event()


def handler(event, _context):
    body = event.get("body") or event["requestContext"]["routeKey"]
    print("got", body)
    if body == "throw":
        raise ValueError("out of cheese")
    if body == "exit":
        os._exit(7)
    while body == "spin":
        pass
    if body == "wait":
        released.wait()
    if body == "release":
        released.set()
    return {"body": str(os.getpid()) if body == "pid" else os.environ.get(body, "first")}
