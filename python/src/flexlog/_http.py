"""The client side of HTTP/1.1 framing (RFC 9112).

A general HTTP library takes several times the processor time of all the rest of an append: see bench/python_client.py.
"""

import functools
import json
import re
from collections.abc import Mapping
from typing import NamedTuple

from ._io import RECEIVE_BYTES
from ._stream import Stream

_STATUS_LINE = re.compile(r"HTTP/1\.([01]) ([0-9]{3})(?: |$)")
_LENGTH = re.compile(r"[0-9]{1,18}")
_CHUNK_SIZE = re.compile(rb"([0-9a-fA-F]{1,15})[ \t]*(?:;|$)")


class NotHttpError(ConnectionError):
    """The peer speaks another protocol, so it has not executed the request."""


class _Head(NamedTuple):
    status: int
    headers: Mapping[str, str]
    """By lower-case name."""
    keeps_alive: bool
    is_chunked: bool = False
    length: int | None = 0
    """Bytes of a body that is not chunked. None if it ends with the connection."""


# The heads of successive responses are usually identical until their date changes.
@functools.lru_cache(maxsize=16)
def _parse_head(head: bytes) -> _Head:
    first, *lines = head.decode("latin-1").split("\r\n")
    status_line = _STATUS_LINE.match(first)
    if not status_line:
        raise ConnectionError(f"invalid status line {first[:80]!r}")
    status = int(status_line[2])
    headers: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(":")
        name, value = name.lower(), value.strip()
        if headers.setdefault(name, value) != value:
            headers[name] += f", {value}"
    keeps_alive = status_line[1] == "1" and "close" not in headers.get("connection", "").lower()
    if status < 200 or status in (204, 304):
        return _Head(status, headers, keeps_alive)
    if (encoding := headers.get("transfer-encoding")) is not None:
        if encoding.lower() != "chunked":
            raise ConnectionError(f"unsupported Transfer-Encoding {encoding!r}")
        return _Head(status, headers, keeps_alive, is_chunked=True)
    if (length := headers.get("content-length")) is not None:
        if not _LENGTH.fullmatch(length):
            raise ConnectionError(f"invalid Content-Length {length!r}")
        return _Head(status, headers, keeps_alive, length=int(length))
    return _Head(status, headers, keeps_alive=False, length=None)


class Response:
    """A response whose head has arrived. Malformed or incomplete input raises `ConnectionError`."""

    def __init__(self, stream: Stream, head: _Head) -> None:
        self.stream = stream
        self.status = head.status
        self.is_success = 200 <= head.status < 300
        self.headers = head.headers
        self.keeps_alive = head.keeps_alive
        self.body = b""
        """Set by `read_body`."""
        self._has_chunks_left = head.is_chunked
        self._is_after_chunk = False
        # Unread bytes of the body or of the current chunk.
        self._remaining = head.length

    async def read_body(self) -> None:
        if self._remaining and self._remaining <= RECEIVE_BYTES:
            self.body = await self.stream.read_exactly(self._remaining)
            self._remaining = 0
            return
        parts = []
        while part := await self.read():
            parts.append(part)
        self.body = b"".join(parts)
        # Without a length, only the content shows whether the body is complete.
        if self._remaining is None and "json" in self.headers.get("content-type", ""):
            try:
                json.loads(self.body)
            except ValueError:
                raise ConnectionError("the connection was closed before the end of the response") from None

    async def read(self) -> bytes:
        """The next bytes of the body, and none only at its end."""
        if self._remaining is None:
            return await self.stream.read()
        if not self._remaining and self._has_chunks_left:
            self._remaining = await self._next_chunk_size()
        if not self._remaining:
            return b""
        data = await self.stream.read(min(self._remaining, RECEIVE_BYTES))
        if not data:
            raise ConnectionError("the connection was closed before the end of the response")
        self._remaining -= len(data)
        return data

    async def _next_chunk_size(self) -> int:
        if self._is_after_chunk and await self.stream.read_exactly(2) != b"\r\n":
            raise ConnectionError("a chunk of the response exceeds its announced size")
        self._is_after_chunk = True
        digits = _CHUNK_SIZE.match(await self.stream.read_until(b"\r\n"))
        if not digits:
            raise ConnectionError("invalid chunk size in the response")
        size = int(digits[1], 16)
        if not size:
            self._has_chunks_left = False
            while await self.stream.read_until(b"\r\n"):
                pass  # A trailer field.
        return size


async def exchange(stream: Stream, request: bytes) -> Response:
    """Sends an encoded request, and reads the head of its final response."""
    is_sent = True
    try:
        await stream.write(request)
    except ConnectionError:
        # A server may refuse a large body without reading it, and its response says why.
        is_sent = False
    if not stream.is_reused and not b"HTTP/".startswith((await stream.peek())[:5]):
        raise NotHttpError("the response is not HTTP")
    while True:
        response = Response(stream, _parse_head(await stream.read_until(b"\r\n\r\n")))
        if response.status >= 200:
            response.keeps_alive &= is_sent
            return response
