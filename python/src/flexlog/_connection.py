"""Sends requests, and retries them where that cannot duplicate their effect."""

import asyncio
import json
import logging
import os
import random
import ssl
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from urllib.parse import quote, urljoin

from . import _failures as failures
from ._errors import Error, OutcomeUnknown, Unauthenticated, error
from ._http import NotHttpError, Response, exchange
from ._io import Io
from ._pool import ClosedError, Pool
from ._route import DEFAULT_URL, Route, node_url
from ._token import Token
from ._values import Json

_CONNECT_SECONDS = 5
# A stream has a heartbeat every 15 s: one that misses three is dead.
_SILENT_SECONDS = 45
_MAX_REDIRECTS = 5
# After a request is cancelled this late, the next node is used.
_SLOW_SECONDS = 0.5

logger = logging.getLogger("flexlog")


@dataclass(slots=True)
class Request:
    method: str
    path: str
    query: Sequence[tuple[str, object]] = ()
    """Parameters whose value is None are left out."""
    headers: Mapping[str, str] = field(default_factory=dict)
    content: bytes = b""
    json: Json | None = None
    is_idempotent: bool = True
    is_stream: bool = False
    """The answer is an event stream: the caller reads it, and releases its connection."""


@dataclass(slots=True)
class Answer:
    """A successful response, with the route and the token of its request."""

    response: Response
    route: Route
    token: str

    def json(self) -> Json:
        try:
            return {} if self.response.status == 204 else dict(json.loads(self.response.body))
        except (ValueError, TypeError):
            raise failures.not_flexlog(self.route, self.response) from None


class ClusterCheck:
    """Checks that all answers to one reader come from one cluster, since its position means nothing in another."""

    def __init__(self) -> None:
        self._cluster: str | None = None

    def __call__(self, answer: Answer) -> Answer:
        # A proxy may remove the header.
        cluster = answer.response.headers.get("flexlog-cluster", self._cluster)
        if self._cluster not in (None, cluster):
            detail = f"the reader's position belongs to cluster {self._cluster}, but {answer.route} is of {cluster}"
            step = "Read again from the start, or from the same position if that cluster was restored from a backup"
            raise error("beyond_tail", detail, step)
        self._cluster = cluster
        return answer


def backoff(retries: int) -> float:
    """Seconds to wait after so many retries: exponential, with jitter so that clients do not return all at once."""
    longest = min(0.05 * 2 ** min(retries, 10), 2)
    # Clones of a memory snapshot share the state of the default generator.
    return random.SystemRandom().uniform(longest / 2, longest)


class Connection:
    def __init__(
        self,
        io: type[Io],
        url: str | Sequence[str] | None,
        token: str | None,
        tls: ssl.SSLContext | str | os.PathLike[str] | None,
        timeout: float,
        retry_for: float,
    ) -> None:
        url = url or os.environ.get("FLEXLOG_URL") or DEFAULT_URL
        self._tls = tls if tls is None or isinstance(tls, ssl.SSLContext) else ssl.create_default_context(cafile=tls)
        self._routes = [Route(node_url(each), self._tls) for each in (url.split(",") if isinstance(url, str) else url)]
        self._route = self._routes[0]
        self.token = Token(token)
        self._timeout = timeout
        self._connect_timeout = min(timeout, _CONNECT_SECONDS)
        self._retry_for = retry_for
        self.io = io()
        self.pool = Pool(self.io)

    async def call(self, request: Request) -> Json:
        """The JSON of the answer."""
        return (await self.send(request)).json()

    async def send(self, request: Request) -> Answer:
        """Raises an `Error` that covers all attempts, or `ClosedError` if none of them can have taken effect."""
        deadline = time.monotonic() + self._retry_for
        retries = 0
        doubt: Error | None = None
        unusable: set[Route] = set()
        while True:
            route, token = self._route, self.token.current()
            started = time.monotonic()
            try:
                return await self.io.limited(self._attempt, route, request, token)
            except asyncio.CancelledError:
                # A caller with a shorter timeout than the client's would otherwise never leave a frozen node.
                if time.monotonic() - started >= _SLOW_SECONDS:
                    self._leave(route)
                raise
            except Error as cause:
                failure = cause
            except ClosedError as closed:
                if doubt:
                    raise _in_doubt(request, doubt) from closed
                raise
            may_repeat = failure.retryable
            if isinstance(failure, OutcomeUnknown):
                doubt = failure
                may_repeat = request.is_idempotent
            elif self.has_newer_token(failure, token):
                continue
            elif isinstance(failure.__cause__, NotHttpError):
                unusable.add(route)
                may_repeat = len(unusable) < len(self._routes)
            if failure.code in ("unavailable", "timeout"):
                self._leave(route)
            delay = backoff(retries) + failure.problem.get("retry_after", 0)
            retries += 1
            if not may_repeat or time.monotonic() + delay > deadline:
                # The node checks conditions after the key, so a false one proves that no earlier attempt succeeded.
                if doubt and failure.code != "condition_failed":
                    raise _in_doubt(request, failure) from failure.__cause__
                raise failure
            logger.info("retrying %s %s in %.2f s: %s", request.method, request.path, delay, failure.detail)
            await self.io.sleep(delay)

    def _leave(self, route: Route) -> None:
        """Sends later requests to the next node, unless another request has moved on already."""
        if self._route is route:
            self._route = self._routes[(self._routes.index(route) + 1) % len(self._routes)]

    def has_newer_token(self, failure: Error, token: str) -> bool:
        """Whether `token` was refused and the token file now has another one."""
        return isinstance(failure, Unauthenticated) and self.token.current(reread=True) != token

    async def _attempt(self, route: Route, request: Request, token: str) -> Answer:
        redirects = 0
        while not (response := await self._exchange(route, request, token)).is_success:
            target = self._redirect(route, request, response, token)
            if target is None or redirects == _MAX_REDIRECTS:
                raise failures.refused(route, response, is_write=request.method != "GET")
            route = target
            redirects += 1
        return Answer(response, route, token)

    async def _exchange(self, route: Route, request: Request, token: str) -> Response:
        encoded = _encode(route, request, token)
        stream, reuse = None, False
        try:
            stream = await self.pool.acquire(route, self._connect_timeout)
            stream.tcp.timeout = _SILENT_SECONDS if request.is_stream else self._timeout
            response = await exchange(stream, encoded)
            if request.is_stream and response.is_success:
                if not response.headers.get("content-type", "text/event-stream").startswith("text/event-stream"):
                    raise failures.not_flexlog(route, response)
                # The caller owns it from here on.
                stream = None
            else:
                await response.read_body()
                reuse = response.keeps_alive
            return response
        except OSError as cause:
            is_write = request.method != "GET"
            raise failures.unanswered(route, cause, is_connected=stream is not None, is_write=is_write) from cause
        finally:
            if stream:
                self.pool.release(stream, reuse=reuse)

    def _redirect(self, route: Route, request: Request, response: Response, token: str) -> Route | None:
        """Where to repeat the request, if the response redirects to the same API path and that is safe to follow."""
        # After a write, 302 and 303 can mean that it was executed.
        statuses = (301, 302, 303, 307, 308) if request.method == "GET" else (301, 307, 308)
        if response.status not in statuses or "location" not in response.headers:
            return None
        old = route.url
        try:
            location = urljoin(f"{old}{request.path}", response.headers["location"]).partition("?")[0]
            new = node_url(location.removesuffix(request.path))
        except ValueError:
            return None
        if not location.endswith(request.path) or (old.scheme, new.scheme) == ("https", "http"):
            return None
        is_upgrade = (old.scheme, new.scheme) == ("http", "https") and new.host == old.host
        if (token or route.basic) and new.origin != old.origin and not is_upgrade:
            return None
        new.user, new.password = old.user, old.password
        return Route(new, self._tls)


def _encode(route: Route, request: Request, token: str) -> bytes:
    target, separator = route.prefix + request.path, "?"
    for name, value in request.query:
        if value is not None:
            target += f"{separator}{name}={quote(value if isinstance(value, bytes) else str(value), safe='')}"
            separator = "&"
    head = f"{request.method} {target} HTTP/1.1\r\n{route.headers}"
    if route.basic:
        head += route.basic
    elif token:
        head += f"Authorization: Bearer {token}\r\n"
    for name, value in request.headers.items():
        head += f"{name}: {value}\r\n"
    body = request.content
    if request.json is not None:
        body = json.dumps(request.json, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()
        head += "Content-Type: application/json\r\n"
    if request.method not in ("GET", "DELETE"):
        head += f"Content-Length: {len(body)}\r\n"
    return f"{head}\r\n".encode() + body


def _in_doubt(request: Request, last: Error) -> Error:
    """The error of a request of which some attempt may have taken effect."""
    key = request.headers.get("Idempotency-Key")
    if key:
        step = f"It may have been appended: repeat it with idempotency_key={key!r}, and it is in the log once"
    elif request.is_idempotent:
        step = "It may have taken effect, and is safe to repeat"
    elif request.path.endswith(("/records", "/batch")) or request.path == "/v1/atomic":
        step = "It may have been appended: read before repeating it. With an idempotency_key the client would retry"
    else:
        step = "It may have taken effect: check before repeating it"
    return error(last.code, last.detail, step, outcome_unknown=True, idempotency_key=key)
