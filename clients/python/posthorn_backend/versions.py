"""Numbers a client's changes of values, so that nodes ignore a change that a later one has overtaken."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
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

# The versions for the call whose request is being made.
_reserved: ContextVar[Iterator[int]] = ContextVar("reserved")


class _Writer:
    def __init__(self) -> None:
        self.name = token_urlsafe(12)
        self._lock = RLock()
        self._last = 0
        # Reserved versions below this one are too old to use.
        self.usable_min = 0

    def next_versions(self, count: int) -> range:
        # The clock also orders the copies of a process that were restored from one snapshot.
        with self._lock:
            first = max(self._last + 1, time_ns() // 1000)
            self._last = first + count - 1
            return range(first, first + count)

    def expire_below(self, version: int) -> None:
        with self._lock:
            self.usable_min = max(self.usable_min, version)


class Reservation:
    """The place of an async call that has not started yet.

    Calls that run together keep the order in which they were made, although `as_completed` starts them in any order.
    A call that starts after a later one has ended gets a new place, because the program has chosen to delay it.
    """

    def __init__(self, writer: _Writer, count: int) -> None:
        self._writer = writer
        self._versions = writer.next_versions(count)

    @contextmanager
    def use(self) -> Iterator[None]:
        if self._versions.start < self._writer.usable_min:
            self._versions = self._writer.next_versions(len(self._versions))
            # The calls that start next must still follow this one.
            self.overtake_earlier()
        token = _reserved.set(iter(self._versions))
        try:
            yield
        finally:
            _reserved.reset(token)

    def overtake_earlier(self) -> None:
        self._writer.expire_below(self._versions.start)


class Versions:
    def __init__(self) -> None:
        self._writers: dict[int, _Writer] = {}
        self._paused_until = 0.0

    def number(self, publish: Json) -> Json:
        if not publish.get("key") or publish.get("version") is not None:
            return publish
        writer = self._writer()
        version = next(_reserved.get(iter(())), None) or writer.next_versions(1).start
        return {"writer": writer.name} | publish | {"version": str(version)}

    def reserve(self, count: int) -> Reservation:
        return Reservation(self._writer(), count)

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

    def _writer(self) -> _Writer:
        return self._writers.get(os.getpid()) or self._writers.setdefault(os.getpid(), _Writer())

    def _is_numbered(self, publish: Json) -> bool:
        return any(publish.get("writer") == writer.name for writer in list(self._writers.values()))


def _rejects_versions(error: PosthornError) -> bool:
    return error.code in ("invalid_argument", "unavailable") and any(text in error.message for text in REJECTIONS)
