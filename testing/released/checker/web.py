"""An HTTP client that uses no proxy."""

import json
import urllib.error
import urllib.request
from email.message import Message
from typing import NamedTuple

from .expect import TIMEOUT_SECONDS, Broken, Json

OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Response(NamedTuple):
    status: int
    # Parsed if it is JSON, else text.
    body: Json
    headers: Message


def http(method: str, url: str, body: Json = None, **headers: str) -> Response:
    """A body that is not bytes is sent as JSON. In a header's name `_` stands for `-`."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        response = OPENER.open(urllib.request.Request(url, data, named, method=method), timeout=TIMEOUT_SECONDS)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        text = response.read().decode(errors="replace")
    is_json = text and "json" in response.headers.get("content-type", "")
    return Response(response.status, json.loads(text) if is_json else text, response.headers)


def ok(method: str, url: str, body: Json = None, **headers: str) -> Json:
    """The body of a response that must report success."""
    response = http(method, url, body, **headers)
    if response.status >= 300:
        raise Broken(f"{method} {url}: {response.status} {response.body!r:.300}")
    return response.body
