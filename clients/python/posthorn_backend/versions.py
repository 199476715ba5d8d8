"""Numbers a client's changes of values, so that nodes ignore a change that a later one has overtaken."""

import os
from secrets import token_urlsafe
from threading import RLock
from time import monotonic, time_ns

from .errors import PosthornError
from .messages import Json

# After a cluster has rejected versions, changes go without them for this long.
PAUSE_S = 10
# What a node of 0.5.0 says, and a newer one in a cluster that still has such nodes.
REJECTIONS = (
    "unrecognized field name 'version'",
    "unrecognized field name 'writer'",
    "version: not all nodes have been upgraded",
)


class _Writer:
    def __init__(self) -> None:
        self.name = token_urlsafe(12)
        self._lock = RLock()
        self._last = 0

    def next_version(self) -> int:
        # The clock also orders the copies of a process that were restored from one snapshot.
        with self._lock:
            self._last = max(self._last + 1, time_ns() // 1000)
            return self._last


class Versions:
    def __init__(self) -> None:
        self._writers: dict[int, _Writer] = {}
        self._paused_until = 0.0

    def number(self, publish: Json) -> Json:
        if not publish.get("key") or publish.get("version") is not None:
            return publish
        writer = self._writers.get(os.getpid()) or self._writers.setdefault(os.getpid(), _Writer())
        return {"writer": writer.name} | publish | {"version": str(writer.next_version())}

    def for_attempt(self, publish: Json) -> Json:
        if monotonic() >= self._paused_until or not self._is_numbered(publish):
            return publish
        return {name: value for name, value in publish.items() if name not in ("version", "writer")}

    def on_error(self, error: PosthornError, sent: list[Json]) -> bool:
        """Returns whether the publishes can succeed without their numbers. The application's own versions stay."""
        if not (_rejects_versions(error) and any(map(self._is_numbered, sent))):
            return False
        self._paused_until = monotonic() + PAUSE_S
        return True

    def _is_numbered(self, publish: Json) -> bool:
        return any(publish.get("writer") == writer.name for writer in list(self._writers.values()))


def _rejects_versions(error: PosthornError) -> bool:
    return error.code in ("invalid_argument", "unavailable") and any(text in error.message for text in REJECTIONS)
