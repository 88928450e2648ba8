"""A buffered byte stream over a socket, with or without TLS."""

import os
import select
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ._io import RECEIVE_BYTES, Io

T = TypeVar("T")

_MAX_LINE_BYTES = 128 << 10
# The timeout applies to each part of this size, so that a large body can pass a slow link.
_SEND_BYTES = 64 << 10
# Below the idle timeouts of usual servers and gateways, so that no request is sent into a dead connection.
_IDLE_SECONDS = 2


class Stream:
    """Used by one caller at a time. Every failure is an `OSError`."""

    def __init__(self, io: Io, sock: socket.socket, timeout: float) -> None:
        self.tcp = _Tcp(io, sock, timeout)
        self.is_reused = False
        self._top: _Tcp | _Tls = self.tcp
        self._buffer = b""
        # The start of the last request, since a process can be frozen before it reads the response.
        self._used_at = time.monotonic(), time.time()

    def reuse(self) -> None:
        self.is_reused = True
        self._used_at = time.monotonic(), time.time()

    def is_stale(self, monotonic: float, wall: float) -> bool:
        """Whether it is too old to reuse. Depending on the platform, either clock may stand still during a freeze."""
        return monotonic - self._used_at[0] > _IDLE_SECONDS or abs(wall - self._used_at[1]) > _IDLE_SECONDS

    async def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        if self._buffer:
            raise ConnectionError("unexpected data before the TLS handshake")
        self._top = _Tls(self._top, context, host)
        await self._top.handshake()

    def is_quiet(self) -> bool:
        """Whether the peer has neither closed the stream nor sent bytes that are still unread."""
        return not self._buffer and not self._top.is_readable()

    def write(self, data: bytes) -> Awaitable[None]:
        return self._top.send(data) if len(data) <= _SEND_BYTES else self._write_in_parts(data)

    async def _write_in_parts(self, data: bytes) -> None:
        for start in range(0, len(data), _SEND_BYTES):
            await self._top.send(data[start : start + _SEND_BYTES])

    async def peek(self) -> bytes:
        """At least one byte, without consuming any."""
        if not self._buffer:
            await self._fill()
        return self._buffer

    async def read(self, limit: int = RECEIVE_BYTES) -> bytes:
        """Up to `limit` bytes, and none only at the end of the stream."""
        data = self._buffer or await self._top.receive()
        self._buffer = data[limit:]
        return data[:limit]

    async def read_exactly(self, count: int) -> bytes:
        while len(self._buffer) < count:
            await self._fill()
        data, self._buffer = self._buffer[:count], self._buffer[count:]
        return data

    async def read_until(self, separator: bytes) -> bytes:
        """The bytes before the separator, which is consumed too."""
        if not self._buffer:
            self._buffer = await self._top.receive()
        # Not `in`, which for bytes raises and catches an exception internally.
        while self._buffer.find(separator) < 0:
            if len(self._buffer) > _MAX_LINE_BYTES:
                raise ConnectionError(f"a header of the response exceeds {_MAX_LINE_BYTES} bytes")
            await self._fill()
        data, _, self._buffer = self._buffer.partition(separator)
        return data

    async def _fill(self) -> None:
        data = await self._top.receive()
        if not data:
            raise ConnectionError("the connection was closed before the end of the response")
        self._buffer += data


class _Tcp:
    def __init__(self, io: Io, sock: socket.socket, timeout: float) -> None:
        self.socket = sock
        self.timeout = timeout
        self._io = io
        self._pid = os.getpid()
        # Windows lacks `poll`, and elsewhere `select` fails for descriptors above 1023.
        self._poll = select.poll() if hasattr(select, "poll") else None
        if self._poll:
            self._poll.register(sock, select.POLLIN)

    def send(self, data: bytes) -> Awaitable[None]:
        return self._io.send(self.socket, data, self.timeout)

    def receive(self) -> Awaitable[bytes]:
        # A follower can cross a fork between two records.
        if self._pid != os.getpid():
            raise ConnectionError("the connection belongs to the parent process")
        return self._io.receive(self.socket, self.timeout)

    def is_readable(self) -> bool:
        return bool(self._poll.poll(0) if self._poll else select.select([self.socket], [], [], 0)[0])


class _Tls:
    """TLS over memory buffers: it works with either `Io`, and inside the TLS of an HTTPS proxy."""

    def __init__(self, lower: "_Tcp | _Tls", context: ssl.SSLContext, host: str) -> None:
        self._lower = lower
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        # The context may be shared with a library that offers HTTP/2.
        context.set_alpn_protocols(["http/1.1"])
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)

    async def handshake(self) -> None:
        await self._drive(self._tls.do_handshake)

    async def send(self, data: bytes) -> None:
        while data:
            data = data[await self._drive(self._tls.write, data) :]

    async def receive(self) -> bytes:
        try:
            return await self._drive(self._tls.read, RECEIVE_BYTES)
        except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
            return b""

    def is_readable(self) -> bool:
        return bool(self._incoming.pending or self._tls.pending()) or self._lower.is_readable()

    async def _drive(self, operation: Callable[..., T], *arguments: object) -> T:
        while True:
            try:
                result = operation(*arguments)
                break
            except ssl.SSLWantReadError:
                pass
            await self._flush()
            data = await self._lower.receive()
            if not data:
                raise ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the connection was closed")
            self._incoming.write(data)
        await self._flush()
        return result

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await self._lower.send(self._outgoing.read())
