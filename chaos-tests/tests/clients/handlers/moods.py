import os
import time

body = None


def handler(event, _context):
    global body
    body = event.get("body") or event["requestContext"]["routeKey"]
    print("got", body)
    if body == "throw":
        raise ValueError("out of cheese")
    if body == "exit":
        os._exit(7)
    while body == "spin":
        pass
    if body == "release":
        os.mkdir("released")
    while event.get("body") == "wait" and not os.path.exists("released"):
        time.sleep(0.01)
    answers = {"pid": str(os.getpid()), "wait": body, "folder": os.getcwd()}
    return {"body": answers.get(event.get("body")) or os.environ.get(body, "first")}
