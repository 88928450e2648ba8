"""Turns a failed attempt into an `Error`, whether the node, a proxy or the network caused it."""

import json
import ssl
import time
from email.utils import mktime_tz, parsedate_tz

from ._errors import Error, error, error_of
from ._http import NotHttpError, Response
from ._route import Route

_USE_HTTP_ADDRESS = "Use the address that the node prints after `http`"
_MAX_RETRY_AFTER_SECONDS = 24 * 3600

# Statuses with which a proxy refuses a request without passing it on: code, reason and next step.
_PROXY_REFUSALS = {
    401: ("unauthenticated", "it needs valid credentials", "Put them into the URL: 'https://USER:PASSWORD@HOST'"),
    403: ("denied", "access is forbidden", "Check the proxy's access rules"),
    407: ("unauthenticated", "it needs valid credentials", "Put them into the URL in HTTP_PROXY or ALL_PROXY"),
    408: ("unavailable", "the request arrived too slowly", "Try again, or send smaller batches"),
    413: ("too_large", "the body is too large", "Send less at once, or raise its limit (nginx: client_max_body_size)"),
    414: ("too_large", "the URL is too long", "Use fewer tags and conditions, or raise the proxy's limit"),
    429: ("over_limit", "too many requests", "Send fewer requests, or raise retry_for or the proxy's rate limit"),
    431: ("too_large", "the headers are too large", "Use fewer tags and conditions, or raise the proxy's limit"),
}


def unanswered(route: Route, cause: OSError, *, is_connected: bool, is_write: bool) -> Error:
    """The error of an attempt that got no complete response."""
    reason = str(cause) or type(cause).__name__
    if isinstance(cause, NotHttpError):
        detail = f"{route} does not speak HTTP: it may be the node's port for the command and the Rust client"
        return error("unavailable", detail, f"{_USE_HTTP_ADDRESS}, with https:// if it has a certificate")
    if not is_connected and isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError):
        step = "Check that the node serves HTTPS, and pass the certificate of its CA as tls='certs/ca.pem'"
        return error("tls", f"TLS with {route} failed: {reason}", step)
    step = "Check that the node is running, and that this is the address that it prints after `http`"
    is_unknown = is_connected and is_write
    detail = f"{route} does not answer: {reason}"
    return error("unavailable", detail, step, retryable=not is_unknown, outcome_unknown=is_unknown)


def refused(route: Route, response: Response, *, is_write: bool) -> Error:
    """The error of a response that is not a success."""
    status = response.status
    delay = _retry_after(response.headers.get("retry-after", ""))
    more: dict[str, object] = {"retry_after": delay} if delay else {}
    try:
        return error_of(json.loads(response.body) | more)
    except (ValueError, KeyError, TypeError):
        more["status"] = status
    if status in _PROXY_REFUSALS:
        code, reason, step = _PROXY_REFUSALS[status]
        detail = f"a proxy at {route} refused the request with status {status}: {reason}"
        return error(code, detail, step, retryable=status in (408, 429), **more)
    if status >= 500:
        # The proxy may have passed the request on. That includes 503, which Envoy sends when it loses the node.
        detail = f"a proxy at {route} answers with status {status}"
        step = "Check that the node is running, and that the proxy can reach it"
        return error("unavailable", detail, step, retryable=not is_write, outcome_unknown=is_write, **more)
    if status < 400 and "location" in response.headers:
        detail = f"{route} redirects to {response.headers['location'].partition('?')[0]} with status {status}"
        step = "If a node is there, use that address. If it is a login page, exempt the paths below /v1/ from the login"
        return error("not_flexlog", detail, step, **more)
    return not_flexlog(route, response)


def not_flexlog(route: Route, response: Response) -> Error:
    detail = f"{route} answers with status {response.status}, but not as FlexLog does"
    return error("not_flexlog", detail, f"{_USE_HTTP_ADDRESS}, or the proxy's address with its path prefix")


def _retry_after(value: str) -> float:
    """Seconds from a `Retry-After` header, which has either seconds or a date. 0 if it is invalid."""
    try:
        date = parsedate_tz(value)
        seconds = mktime_tz(date) - time.time() if date else float(value)
    except (ValueError, OverflowError):
        return 0
    return min(seconds, _MAX_RETRY_AFTER_SECONDS) if seconds > 0 else 0
