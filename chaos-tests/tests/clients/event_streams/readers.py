"""Reads a stream with requests, httpx-sse and curl. Prints each event."""

import os
import subprocess
import sys
import threading
import time

import httpx
import httpx_sse
import requests

URL, URL_OF_NGINX = sys.argv[1:]


def report(*words):
    os.write(1, f"{' '.join(words)}\n".encode())


def events_in(lines):
    """Every empty line counts as an event, as in the least tolerant libraries."""
    fields = {}
    for line in lines:
        name, _, value = line.partition(": ")
        fields[name] = value
        if not line:
            yield fields.get("event", "message"), fields.get("data", ""), fields.get("id")
            fields = {}


def with_requests(headers):
    with requests.get(URL, headers=headers, stream=True) as response:
        yield from events_in(line.decode() for line in response.iter_lines())


def with_httpx(headers):
    with httpx.Client(timeout=None) as client, httpx_sse.connect_sse(client, "GET", URL, headers=headers) as source:
        yield from ((event.event, event.data, event.id) for event in source.iter_sse())


def resume(client, read):
    headers = {}
    while True:
        try:
            for name, data, event_id in read(dict(headers)):
                headers["Last-Event-ID"] = event_id
                report(client, name, data)
        except (requests.RequestException, httpx.TransportError):
            time.sleep(0.1)


def counting_comments(lines):
    """Reports the second comment after the first message."""
    count = None
    for line in lines:
        if line == "data: 1":
            count = 0
        elif line == ":" and count is not None:
            count += 1
            if count == 2:
                report("comments", "2")
        yield line


def with_curl(client, version, *arguments):
    curl = subprocess.Popen(["curl", "-siN", "--noproxy", "*", *arguments], stdout=subprocess.PIPE, text=True)
    lines = (line.rstrip("\n") for line in curl.stdout)
    head = list(iter(lines.__next__, ""))
    assert head[0].startswith(f"HTTP/{version} 200"), head
    for name, data, _ in events_in(counting_comments(lines) if client == "curl" else lines):
        report(client, name, data)


for target, *arguments in [
    (resume, "requests", with_requests),
    (resume, "httpx-sse", with_httpx),
    (with_curl, "curl", "1.1", URL),
    (with_curl, "curl-http2", "2", "--insecure", URL_OF_NGINX),
]:
    threading.Thread(target=target, args=arguments, daemon=True).start()
sys.stdin.read()
