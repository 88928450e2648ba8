"""Clients of a worker's HTTP API."""

import asyncio
import contextlib
import functools
import http.client
import io
import json
import math
import operator
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, cast, overload
from urllib.parse import quote, urlsplit

from ._errors import KINDS, Failed, Refused, Stuck, Unavailable
from ._json import Decoder, dumps, from_json, to_json_for
from ._names import Function, In, Out, check_callable, signal_target
from ._values import Duration, seconds_of

T = TypeVar("T")
P = ParamSpec("P")

DEFAULT_URL = "http://127.0.0.1:8080"
_CONNECT_TIMEOUT = 10
_MAX_RESPONSE = 16 * 2**20
_id = operator.itemgetter("id")


@dataclass
class _Request(Generic[T]):
    method: str
    path: str
    body: Any = None
    headers: dict[str, str | None] = field(default_factory=dict)
    decode: Decoder = lambda _: None


def _start(
    function: Function[Any, Any],
    input: object,
    idempotency_key: str | None,
    after: Duration | None,
    traceparent: str | None,
    decode: Callable[[Any], T] | None,
) -> _Request[T]:
    """Without `decode` it does not wait, and has the call's id."""
    check_callable(function)
    if function._key == "":
        raise ValueError(f"the key for {function.name!r} is empty, which a URL cannot express: use another key")
    parts = [function.name] if function._key is None else [function.name, function._key]
    query = "wait=yes" if decode else "wait=no"
    if after is not None and seconds_of(after) > 0:
        query += f"&after={math.ceil(seconds_of(after))}s"
    headers = {"Idempotency-Key": idempotency_key, "traceparent": traceparent}
    return _Request("POST", f"{_path(*parts)}?{query}", function._encode_input(input), headers, decode or _id)


def _settle(promise: str, outcome: str, value: object, is_strict: bool) -> _Request[None]:
    path = _path("promises", promise) + ("?strict=yes" if is_strict else "")
    return _Request("POST", path, {outcome: to_json_for(value, Any, "the promise's value")})


def _deliver(
    call: str | Function[Any, Any], what: str, name: str, value: object, idempotency_key: str | None = None
) -> _Request[str]:
    """`what` is "signal" or "message"."""
    target = signal_target(call)
    parts = ["calls", target["id"]] if "id" in target else [target["function"], target["key"]]
    if not all([*parts, name]):
        raise ValueError(f"a {what}'s name, call or key is empty, which a URL cannot express: use another")
    body = to_json_for(value, Any, f"the value of the {what} {name!r}")
    headers = {"Idempotency-Key": idempotency_key}
    return _Request("POST", _path(*parts, f"{what}s", name), body, headers, _id)


def _path(*parts: str) -> str:
    return "".join(f"/{quote(part, safe='')}" for part in parts)


class _Received(io.BytesIO):
    """A whole response, in the shape of the socket that `http.client` parses."""

    def makefile(self, _mode: str) -> "_Received":
        return self

    def add(self, chunk: bytes) -> None:
        if self.write(chunk) and self.tell() > _MAX_RESPONSE:
            raise http.client.HTTPException("the response has more than 16 MiB")


class _Endpoint:
    def __init__(
        self,
        url: str = DEFAULT_URL,
        *,
        token: str | None = None,
        timeout: Duration | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """
        Args:
            url: The worker's URL.
            token: A token of the log, if the worker authenticates callers.
            timeout: How long to wait for an answer; by default without end. The call goes on after a timeout.
            tls: For an https URL; by default the system's certificates are trusted.
        """
        self._url = urlsplit(url)
        if self._url.scheme not in ("http", "https") or not self._url.hostname or "@" in self._url.netloc:
            raise ValueError(f"invalid URL of a worker: expected one such as {DEFAULT_URL}, without credentials")
        is_secure = self._url.scheme == "https"
        self._host = self._url.hostname
        self._port = self._url.port or (443 if is_secure else 80)
        self._tls = (tls or ssl.create_default_context()) if is_secure else None
        self._authorization = token and f"Bearer {token.strip()}"
        self._timeout = None if timeout is None else seconds_of(timeout)

    def _encode(self, request: _Request[Any]) -> bytes:
        body = dumps(request.body).encode() if request.method == "POST" else b""
        headers = request.headers | {
            "Host": self._url.netloc,
            "Authorization": self._authorization,
            "Content-Type": "application/json",
            "Content-Length": str(len(body)),
            "Connection": "close",
        }
        lines = [f"{request.method} {self._url.path.rstrip('/')}{request.path} HTTP/1.1"]
        for name, value in headers.items():
            if value is None:
                continue
            if not value.isprintable() or value != value.strip():
                raise ValueError(f"the {name} has control characters, or spaces at an end: remove them")
            lines.append(f"{name}: {value}")
        return "\r\n".join([*lines, "", ""]).encode() + body

    @contextlib.contextmanager
    def _reporting_outages(self) -> Iterator[None]:
        try:
            yield
        except (OSError, asyncio.TimeoutError, http.client.HTTPException) as error:
            raise Unavailable(
                f"the worker at {self._url.netloc} did not answer ({error!r}): "
                "repeat the request; with the same idempotency key a call runs once"
            ) from error

    def _decode(self, request: _Request[T], received: _Received) -> T:
        received.seek(0)
        with self._reporting_outages(), http.client.HTTPResponse(received) as response:  # type: ignore[arg-type]
            response.begin()
            body = response.read()
        try:
            value = json.loads(body or b"null")
        except ValueError:
            raise self._error(response.status, None) from None
        if not 200 <= response.status < 300:
            raise self._error(response.status, value)
        return cast(T, request.decode(value))

    def _error(self, status: int, problem: Any) -> Exception:
        if not isinstance(problem, dict) or "error" not in problem:
            message = f"{self._url.netloc} answered {status}, but not as a worker does: check the URL and any proxy"
            return Unavailable(message) if status >= 500 else Refused(message, status)
        message = problem["error"]
        if kind := KINDS.get(problem.get("kind", "")):
            return kind(message)
        if status == 422:
            return Failed(message)
        if status == 500:
            return Stuck(message)
        return Unavailable(message) if status > 500 else Refused(message, status)


class Client(_Endpoint):
    """Calls functions from outside. Threads can share one; each request has a connection of its own.

    A call's own error is raised as `Failed`, `Cancelled` or `Deadlock`. The others are `Stuck`, `Refused` and
    `Unavailable`. Inside a function use `ctx.call`.
    """

    def _exchange(self, request: _Request[T]) -> T:
        encoded = self._encode(request)
        received = _Received()
        with self._reporting_outages(), contextlib.ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection((self._host, self._port), _CONNECT_TIMEOUT))
            if self._tls:
                connection = stack.enter_context(self._tls.wrap_socket(connection, server_hostname=self._host))
            connection.settimeout(self._timeout)
            connection.sendall(encoded)
            while chunk := connection.recv(2**16):
                received.add(chunk)
        return self._decode(request, received)

    def call(
        self,
        function: Function[In, Out],
        input: In,
        *,
        idempotency_key: str | None = None,
        traceparent: str | None = None,
    ) -> Out:
        """Runs a function, and returns its result. Requests with the same idempotency key are one call."""
        return self._exchange(_start(function, input, idempotency_key, None, traceparent, function._decode_result))

    def send(
        self,
        function: Function[In, Out],
        input: In,
        *,
        idempotency_key: str | None = None,
        after: Duration | None = None,
        traceparent: str | None = None,
    ) -> str:
        """Starts a call, at once or `after` a time (rounded up to seconds), and returns its id."""
        return self._exchange(_start(function, input, idempotency_key, after, traceparent, None))

    @overload
    def result(self, call: str, returns: type[T]) -> T: ...

    @overload
    def result(self, call: str, returns: Any = ...) -> Any: ...

    def result(self, call: str, returns: Any = Any) -> Any:
        """Waits for the result of the call with this id."""
        decode = functools.partial(from_json, hint=returns, subject=f"the result of call {call}")
        return self._exchange(_Request("GET", _path("calls", call), decode=decode))

    def resolve(self, promise: str, value: object, *, strict: bool = False) -> None:
        """Supplies the value of the promise with this id. With `strict`, an ignored answer raises `Refused`."""
        return self._exchange(_settle(promise, "done", value, strict))

    def reject(self, promise: str, message: str, *, strict: bool = False) -> None:
        """Makes the promise with this id raise `Failed`."""
        return self._exchange(_settle(promise, "fail", message, strict))

    def signal(self, call: str | Function[Any, Any], name: str, value: object = None) -> str:
        """Signals the call with this id, or the oldest unfinished call of `function.key(KEY)`, and returns its id.

        Only by id is it safe to repeat: by key, a repetition may reach the next call.
        """
        return self._exchange(_deliver(call, "signal", name, value))

    def send_message(
        self, call: str | Function[Any, Any], name: str, value: object = None, *, idempotency_key: str | None = None
    ) -> str:
        """Queues a message for `ctx.receive` in a call, which is named as for `signal`, and returns the call's id.

        Requests with the same idempotency key are one message. A full queue raises `Refused`, with the status 429.
        """
        return self._exchange(_deliver(call, "message", name, value, idempotency_key))

    def cancel(self, call: str) -> None:
        """Cancels the call with this id. It can undo its changes before it ends."""
        return self._exchange(_Request[None]("POST", _path("calls", call, "cancel")))


def _awaitable(
    method: Callable[Concatenate[Client, P], T],
) -> Callable[Concatenate["AsyncClient", P], Coroutine[Any, Any, T]]:
    """Each method of `Client` returns what `_exchange` does, which is a coroutine in `AsyncClient`."""

    @functools.wraps(method)
    async def exchange(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        return await cast(Awaitable[T], method(self, *arguments, **options))

    return exchange


class AsyncClient(_Endpoint):
    """`Client` for asyncio."""

    async def _exchange(self, request: _Request[T]) -> T:
        encoded = self._encode(request)
        with self._reporting_outages():
            received = await asyncio.wait_for(self._transfer(encoded), self._timeout)
        return self._decode(request, received)

    async def _transfer(self, encoded: bytes) -> _Received:
        connecting = asyncio.open_connection(self._host, self._port, ssl=self._tls)
        reader, writer = await asyncio.wait_for(connecting, _CONNECT_TIMEOUT)
        try:
            writer.write(encoded)
            received = _Received()
            while chunk := await reader.read(2**16):
                received.add(chunk)
            return received
        finally:
            writer.transport.abort()

    call = _awaitable(Client.call)
    send = _awaitable(Client.send)
    resolve = _awaitable(Client.resolve)
    reject = _awaitable(Client.reject)
    signal = _awaitable(Client.signal)
    send_message = _awaitable(Client.send_message)
    cancel = _awaitable(Client.cancel)

    @overload
    async def result(self, call: str, returns: type[T]) -> T: ...

    @overload
    async def result(self, call: str, returns: Any = ...) -> Any: ...

    async def result(self, call: str, returns: Any = Any) -> Any:
        """See `Client.result`."""
        return await Client.result(cast(Client, self), call, returns)
