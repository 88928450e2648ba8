"""Sends requests, and sends them again where that doubles nothing."""

import ipaddress
import logging
import os
import random
import re
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote, urlencode

import httpx

from ._errors import Error, OutcomeUnknown, error, error_of
from ._io import Io
from ._values import Json

DEFAULT_URL = "http://127.0.0.1:8480"
_CONNECT_SECONDS = 5
# A stream has a comment every 15 s: one that misses three is dead.
_SILENT_SECONDS = 45

logger = logging.getLogger("flexlog")


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    query: Sequence[tuple[str, object]] = ()
    """Parameters whose value is None are left out."""
    headers: Mapping[str, str] = field(default_factory=dict)
    content: bytes | None = None
    json: Json | None = None
    is_idempotent: bool = True


def pauses() -> Iterator[float]:
    """Seconds between attempts: growing, and uneven so that clients do not come back all at once."""
    longest = 0.05
    while True:
        yield random.uniform(longest / 2, longest)
        longest = min(2 * longest, 2)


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
        self._urls = [_base(each) for each in (url.split(",") if isinstance(url, str) else url)]
        self._url = self._urls[0]
        self._headers = _authorization(_token_of_environment() if token is None else token)
        self._timeout = timeout
        self._retry_for = retry_for
        verify = tls if isinstance(tls, ssl.SSLContext) else ssl.create_default_context(cafile=tls)
        # A proxy from the environment cannot reach this machine's loopback.
        self.io = io(verify=verify, trust_env=not all(_is_loopback(each) for each in self._urls))

    async def call(self, request: Request) -> Json:
        """The JSON of the answer."""
        response = await self.send(request)
        try:
            return {} if response.status_code == 204 else dict(response.json())
        except (ValueError, TypeError):
            raise _stranger(response) from None

    async def send(self, request: Request, *, stream: bool = False) -> httpx.Response:
        """A successful answer, or an `Error` that says what became of all attempts."""
        deadline = time.monotonic() + self._retry_for
        waits, in_doubt = pauses(), False
        while True:
            url, wait = self._url, next(waits)
            try:
                response = await self.io.send(self._build(url, request, stream), stream=stream)
            except httpx.TransportError as cause:
                failure = _broken(url, request, cause)
                failure.__cause__ = cause
            else:
                if response.is_success:
                    return response
                failure = _refused(request, response)
                asked = response.headers.get("Retry-After", "")
                wait += int(asked) if asked.isdecimal() else 0
            is_unknown = isinstance(failure, OutcomeUnknown)
            in_doubt |= is_unknown
            if failure.code in ("unavailable", "timeout"):
                self._url = self._urls[(self._urls.index(url) + 1) % len(self._urls)]
            may_repeat = request.is_idempotent if is_unknown else failure.retryable
            if not may_repeat or time.monotonic() + wait > deadline:
                # A condition is judged after the key, so its failure also speaks for the attempts before it.
                if in_doubt and failure.code != "condition_failed":
                    raise _in_doubt(request, failure) from failure.__cause__
                raise failure
            logger.info("%s %s is sent again in %.2f s: %s", request.method, request.path, wait, failure.detail)
            await self.io.sleep(wait)

    def _build(self, url: str, request: Request, stream: bool) -> httpx.Request:
        # httpx would send a tag that is bytes as its repr.
        query = urlencode([pair for pair in request.query if pair[1] is not None], quote_via=quote)
        read = _SILENT_SECONDS if stream else self._timeout
        timeout = httpx.Timeout(self._timeout, connect=min(self._timeout, _CONNECT_SECONDS), read=read)
        return httpx.Request(
            request.method,
            f"{url}{request.path}{'?' if query else ''}{query}",
            headers={**self._headers, **request.headers},
            content=request.content,
            json=request.json,
            extensions={"timeout": timeout.as_dict()},
        )


def _base(url: str) -> str:
    url = url.strip().rstrip("/")
    url = url if "://" in url else f"http://{url}"
    try:
        parsed = httpx.URL(url)
    except httpx.InvalidURL:
        parsed = httpx.URL()
    if parsed.scheme not in ("http", "https") or not parsed.host:
        raise ValueError(f"{url!r} is not the address of a node: write it as {DEFAULT_URL!r}")
    return url


def _is_loopback(url: str) -> bool:
    host = httpx.URL(url).host
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _token_of_environment() -> str:
    """As the command finds it."""
    if file := os.environ.get("FLEXLOG_TOKEN_FILE"):
        return Path(file).read_text(encoding="utf-8-sig")
    return os.environ.get("FLEXLOG_TOKEN", "")


def _authorization(token: str) -> dict[str, str]:
    token = token.strip()
    # Checked here, since the HTTP library would put the secret into its error.
    if not re.fullmatch(r"[!-~]*", token):
        raise ValueError(
            "the token has spaces or characters beyond ASCII: give it as `flexlog token create` printed it"
        )
    return {"Authorization": f"Bearer {token}"} if token else {}


def _broken(url: str, request: Request, cause: httpx.TransportError) -> Error:
    """Of a request without an answer."""
    why = str(cause) or type(cause).__name__
    was_sent = not isinstance(cause, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout | httpx.ProxyError)
    inner: BaseException | None = cause
    while inner is not None and not was_sent:
        if isinstance(inner, ssl.SSLError) and not isinstance(inner, ssl.SSLEOFError):
            step = "Check that the node serves HTTPS, and give the certificate of its CA as tls='certs/ca.pem'"
            return error("tls", f"TLS with {url} failed: {why}", step)
        inner = inner.__cause__ or inner.__context__
    return _unavailable(f"{url} does not answer: {why}", was_sent and request.method != "GET")


def _refused(request: Request, response: httpx.Response) -> Error:
    """Of an answer that is no success."""
    try:
        return error_of(response.json())
    except (ValueError, KeyError, AttributeError):
        if not response.is_server_error:
            return _stranger(response)
    # A gateway's answer, which may have passed the request on.
    return _unavailable(f"{response.url} answers with status {response.status_code}", request.method != "GET")


def _unavailable(detail: str, is_unknown: bool) -> Error:
    step = "Check that the node runs, and that this is the address that it prints behind `http`"
    return error("unavailable", detail, step, retryable=not is_unknown, outcome_unknown=is_unknown)


def _stranger(response: httpx.Response) -> Error:
    detail = f"{response.url} answers with status {response.status_code}, but not as FlexLog does"
    return error("not_flexlog", detail, "Give the address that the node prints behind `http`")


def _in_doubt(request: Request, last: Error) -> Error:
    """Of a request of which some attempt may have taken effect."""
    key = request.headers.get("Idempotency-Key")
    if key:
        step = f"It may have been appended: repeat it with idempotency_key={key!r}, and it is in the log once"
    elif request.is_idempotent:
        step = "It may have taken effect, and is safe to repeat"
    elif request.path.endswith(("/records", "/batch")):
        step = "It may have been appended: read before repeating it. With an idempotency_key the client would retry"
    else:
        step = "It may have taken effect: look before repeating it"
    return error(last.code, last.detail, step, outcome_unknown=True, idempotency_key=key)
