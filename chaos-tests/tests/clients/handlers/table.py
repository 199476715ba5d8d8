"""Each function must have the same outcome under `posthorn dev` as under AWS's runtime client."""

import collections
import datetime
import signal
import sqlite3
from decimal import Decimal

database = sqlite3.connect(":memory:")


def echo(event, _context):
    return event


def nothing(_event, _context):
    pass


def main_thread(_event, _context):
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    return database.execute("select 1").fetchone()


def decimals(_event, _context):
    return [Decimal(text) for text in ("3", "0.10", "1E+3", "-NaN", "12345678901234567890123456789")]


def nested_bytes(_event, _context):
    return {"body": "café".encode(), b"key": [b""]}


def invalid_bytes(_event, _context):
    return {"body": b"\xff"}


def only_bytes(_event, _context):
    return b'{"raw":true}'


def values(_event, _context):
    return {1: float("nan"), None: (1, 2.0), "point": collections.namedtuple("Point", "x y")(1, 2)}


def decimal_key(_event, _context):
    return {Decimal(1): 1}


def date(_event, _context):
    return datetime.date(2020, 1, 1)


def cycle(event, _context):
    event["self"] = event
    return event


def raises(event, _context):
    return event["absent"]


def one_argument(_event):
    pass


def context(_event, own):
    names = [f"{name}: {getattr(own, name) is None}" for name in dir(own) if not name.startswith("_")]
    settings = [own.function_name, own.function_version, own.memory_limit_in_mb, own.log_group_name]
    return [names, settings, own.w3c(), own.identity.cognito_identity_id, own.get_remaining_time_in_millis() > 1000]
