"""Plans the attempts of each call. All retries are here.

A call is a generator that yields requests and pauses, so that the plain and the async client share all decisions.
"""

import logging
import random
import ssl
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from math import ceil
from secrets import token_urlsafe
from time import monotonic
from typing import Any, TypeVar

import httpx

from .checks import check_positive, check_type, flag_of
from .messages import Json, result_of
from .policy import (
    CHANGES,
    MESSAGES,
    READ_PREFIXES,
    Batch,
    Failure,
    arrival_wait_s,
    failure_of,
    outcome_of,
    rejects_arrival_wait,
    with_key,
    without_arrival_wait,
)
from .pool import AVOID_S, Node, Pool
from .versions import Versions


@dataclass(frozen=True)
class Turn:
    """The first step of a call: the client may let it wait for other calls, until the deadline."""

    deadline: float
    awaits_arrival: bool


@dataclass(frozen=True)
class Rest:
    """A pause after the last attempt of a call. It does not hold up other calls."""

    seconds: float


T = TypeVar("T")
Steps = Generator[Turn | Rest | httpx.Request | float, Any, T]

# A healthy node gets this long to report a timeout itself, so that it is not taken for a silent one.
GRACE_S = 0.25
# A large batch gets more time, because a needless repetition adds much load to a busy node.
PUBLISHES_PER_TIMEOUT = 200
# A failed cell must not hold up the calls for other cells. A few attempts get past a node that alone has no link.
CELL_ATTEMPTS_MAX = 3

_log = logging.getLogger("posthorn_backend")


class Caller:
    def __init__(
        self,
        nodes: str | Sequence[str],
        *,
        api: str,
        stage: str,
        token: str | Callable[[], str] = "",
        tls: ssl.SSLContext | None = None,
        insecure: bool = False,
        timeout_s: float = 30,
        attempt_timeout_s: float = 1,
        change_timeout_s: float = 6,
    ) -> None:
        if (insecure := flag_of("insecure", insecure)) and tls:
            raise ValueError("tls and insecure exclude each other")
        check_positive("timeout_s", timeout_s)
        check_positive("attempt_timeout_s", attempt_timeout_s)
        check_positive("change_timeout_s", change_timeout_s)
        if timeout_s > 100:
            raise ValueError("timeouts must be positive, and timeout_s at most 100, because keys last two minutes")
        if not callable(token):
            check_type("token", token, str)
        self.api, self.stage, self._token = api, stage, token
        self._pool = Pool(nodes, "https" if tls else "http" if insecure else None)
        needs_tls = any(node.url.scheme == "https" for node in self._pool.nodes())
        tls = tls or (ssl.create_default_context() if needs_tls else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        # httpx also takes True, and the path of a file with authorities.
        self._tls = check_type("tls", httpx.create_ssl_context(tls), ssl.SSLContext)
        self._versions = Versions()
        # The methods for which the log has said that they reach one cell only.
        self._warned: set[str] = set()
        self._timeout_s, self._attempt_s, self._change_s = timeout_s, attempt_timeout_s, change_timeout_s

    def _call(self, method: str, request: Json, headers: Json | None = None, batch: Batch | None = None) -> Steps[Json]:
        name, headers = method.rpartition("/")[2], dict(headers or {})
        is_read, is_change = name.startswith(READ_PREFIXES), name in CHANGES
        is_once = not (is_read or is_change or name in MESSAGES or batch)
        request = with_key(request) if name in MESSAGES else request
        if is_change:
            headers["idempotency-key"] = token_urlsafe(16)
        wait_min_s = self._timeout_s if is_once else self._change_s if is_change else 0
        deadline, patience_s, pause_s = monotonic() + self._timeout_s, self._attempt_s, 0.02
        affinity, tries, is_unknown = _affinity_of(batch.pending[0] if batch else request), Counter[Node](), False
        arrival_s = arrival_wait_s({"publishes": list(batch.pending.values())} if batch else request)
        may_await_arrival = True
        yield Turn(deadline, awaits_arrival=arrival_s > 0)
        while True:
            node = self._pool.pick(affinity, tries)
            tries[node] += 1
            headers["posthorn-attempt"] = str(tries.total())
            size = ceil(len(batch.pending) / PUBLISHES_PER_TIMEOUT) if batch else 1
            wait_s = max(0.001, min(max(size * patience_s, wait_min_s) + arrival_s, deadline - monotonic()))
            sent = [self._versions.for_attempt(each) for each in (batch.pending.values() if batch else [request])]
            sent = sent if may_await_arrival else [without_arrival_wait(each) for each in sent]
            body = {"publishes": sent} if batch else sent[0]
            outcome = outcome_of(method, (yield self._request(node, method, body, headers, patience_s, wait_s)))
            if batch:
                outcome = batch.on_outcome(outcome)
            elif is_change and isinstance(outcome, dict) and result_of(outcome).unknown_nodes:
                outcome = failure_of(method, "deadline_exceeded", "OUTCOME_UNKNOWN", "some nodes did not answer")
            node.avoided_until = monotonic() + AVOID_S if isinstance(outcome, Failure) and outcome.blames_node else 0
            if not isinstance(outcome, Failure):
                self._warn_of_cells(method, outcome)
                return outcome

            error = outcome.error
            error.node, error.attempts = node.url.netloc.decode(), tries.total()
            error.is_outcome_unknown = is_unknown = (is_unknown or error.is_outcome_unknown) and not is_read
            is_transient = self._versions.on_error(error, sent) or outcome.is_transient
            if may_await_arrival and rejects_arrival_wait(error):
                may_await_arrival = False
                is_transient = True
            is_hopeless = outcome.is_misdirected and len(tries) >= len(self._pool.nodes())
            is_hopeless |= error.reason == "CELL_UNREACHABLE" and error.attempts >= CELL_ATTEMPTS_MAX
            delay_s = error.retry_after_s + random.uniform(pause_s / 2, pause_s)
            if not is_transient or (is_once and is_unknown) or is_hopeless or monotonic() + delay_s > deadline:
                raise error
            yield delay_s
            if monotonic() > deadline:
                raise error
            pause_s = min(2 * pause_s, 1)
            if error.code == "deadline_exceeded":
                patience_s = min(2 * patience_s, 8 * self._attempt_s)

    def _warn_of_cells(self, method: str, reply: Json) -> None:
        """For calls without a `Result`, such as bans. It warns once for each method."""
        if (cells := reply.get("unreachedCells")) and method not in self._warned:
            self._warned.add(method)
            _log.warning("%s reaches one cell only: repeat it at the others (%s)", method, cells)

    def _request(
        self, node: Node, method: str, body: Json, headers: Json, connect_s: float, wait_s: float
    ) -> httpx.Request:
        headers = headers | {"host": node.origin.netloc.decode(), "connect-timeout-ms": str(ceil(wait_s * 1000))}
        token = check_type("the result of token()", self._token(), str) if callable(self._token) else self._token
        if token := token.strip():
            if not (token.isascii() and token.isprintable()):
                raise ValueError("the token must have only printable ASCII characters")
            headers["authorization"] = f"Bearer {token}"
        timeout = httpx.Timeout(wait_s + GRACE_S, connect=min(connect_s, wait_s))
        extensions = {"timeout": timeout.as_dict(), "sni_hostname": node.origin.host}
        url = node.url.copy_with(path=f"/posthorn.v1.{method}")
        return httpx.Request("POST", url, json=body, headers=headers, extensions=extensions)


def _affinity_of(request: Json) -> str:
    """Calls for one audience go to one node, which gives them one order."""
    target = request.get("audience") or request
    names = (target.get(field) for field in ("group", "userId", "connectionId", "stage"))
    return next(filter(None, names), "") or token_urlsafe(4)
