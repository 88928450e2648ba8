"""The only code that exists twice: how to connect, send, receive and wait, with asyncio and without.

Everything else is written once, as coroutines over `Io`. Those of `BlockingIo` block and never suspend, so a coroutine
over it runs to its end in one step, without an event loop. Both use plain sockets, which unlike asyncio's transports
can still be closed after their event loop has ended, or in a forked child.
"""

import asyncio
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")

MAX_REQUESTS = 64
"""Requests in flight in one event loop. Further tasks wait, so that thousands of them do not open a socket each."""
RECEIVE_BYTES = 64 << 10


class Io(ABC):
    """Timeouts are in seconds and raise `TimeoutError`."""

    def __init__(self) -> None:
        self.is_closed = False
        self._wakers: list[Callable[[], object]] = []

    def close(self) -> None:
        """Ends every `sleep`, now and later. Any thread may call it."""
        self.is_closed = True
        for wake in self._wakers.copy():
            # The sleeper's loop may have ended, or another call may have woken it.
            with suppress(RuntimeError):
                wake()

    def drop_inherited(self) -> None:
        """In a forked child, forgets the parent's sleepers: waking one would write to the parent's event loop."""
        self._wakers = []

    @abstractmethod
    def scope(self) -> Hashable:
        """Callers with the same scope may reuse one another's idle sockets."""

    @abstractmethod
    def limited(self, request: Callable[..., Awaitable[T]], *arguments: object) -> Awaitable[T]:
        """Runs a request within the limit on requests in flight."""

    @abstractmethod
    async def resolve(self, host: str, port: int, timeout: float) -> Sequence[tuple[Any, ...]]: ...

    @abstractmethod
    async def connect(self, sock: socket.socket, address: Any, timeout: float) -> None: ...

    @abstractmethod
    async def send(self, sock: socket.socket, data: bytes, timeout: float) -> None: ...

    @abstractmethod
    async def receive(self, sock: socket.socket, timeout: float) -> bytes: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...


class AsyncIo(Io):
    def __init__(self) -> None:
        super().__init__()
        self._permits: dict[asyncio.AbstractEventLoop, asyncio.Semaphore] = {}

    def scope(self) -> Hashable:
        # On Windows a socket stays bound to the first loop that used it.
        return asyncio.get_running_loop()

    async def limited(self, request: Callable[..., Awaitable[T]], *arguments: object) -> T:
        loop = asyncio.get_running_loop()
        if loop not in self._permits:
            for other in self._permits.copy():
                if other.is_closed():
                    self._permits.pop(other, None)
            self._permits[loop] = asyncio.Semaphore(MAX_REQUESTS)
        async with self._permits[loop]:
            return await request(*arguments)

    async def resolve(self, host: str, port: int, timeout: float) -> Sequence[tuple[Any, ...]]:
        with suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        return await _cancel_after(timeout, asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM))

    async def connect(self, sock: socket.socket, address: Any, timeout: float) -> None:
        sock.setblocking(False)
        await _cancel_after(timeout, asyncio.get_running_loop().sock_connect(sock, address))

    async def send(self, sock: socket.socket, data: bytes, timeout: float) -> None:
        try:
            sent = sock.send(data)
        except BlockingIOError:
            sent = 0
        if sent < len(data):
            await _cancel_after(timeout, asyncio.get_running_loop().sock_sendall(sock, data[sent:]))

    async def receive(self, sock: socket.socket, timeout: float) -> bytes:
        # Every request comes here, and a timer costs far less than the task of `_cancel_after`.
        loop = asyncio.get_running_loop()
        has_expired = False

        def expire() -> None:
            nonlocal has_expired
            has_expired = True
            interrupt(sock)

        # `sock_recv` does not suspend while data is ready, which would starve other tasks and delay cancellation.
        await asyncio.sleep(0)
        timer = loop.call_later(timeout, expire)
        try:
            data = await loop.sock_recv(sock, RECEIVE_BYTES)
        finally:
            timer.cancel()
        if has_expired and not data:
            raise TimeoutError("timed out")
        return data

    async def sleep(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        woken = loop.create_future()

        def wake() -> None:
            loop.call_soon_threadsafe(woken.cancel)

        wakers = self._wakers
        wakers.append(wake)
        try:
            if not self.is_closed:
                await asyncio.wait([woken], timeout=seconds)
        finally:
            wakers.remove(wake)


class BlockingIo(Io):
    def scope(self) -> Hashable:
        return None

    def limited(self, request: Callable[..., Awaitable[T]], *arguments: object) -> Awaitable[T]:
        # The number of threads is the limit.
        return request(*arguments)

    async def resolve(self, host: str, port: int, timeout: float) -> Sequence[tuple[Any, ...]]:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)

    async def connect(self, sock: socket.socket, address: Any, timeout: float) -> None:
        sock.settimeout(timeout)
        sock.connect(address)

    async def send(self, sock: socket.socket, data: bytes, timeout: float) -> None:
        # Setting the timeout is a system call.
        if sock.gettimeout() != timeout:
            sock.settimeout(timeout)
        sock.sendall(data)

    async def receive(self, sock: socket.socket, timeout: float) -> bytes:
        if sock.gettimeout() != timeout:
            sock.settimeout(timeout)
        return sock.recv(RECEIVE_BYTES)

    async def sleep(self, seconds: float) -> None:
        # Unlike an `Event`, a plain lock is safe to release from a signal handler.
        asleep = threading.Lock()
        asleep.acquire()
        wakers = self._wakers
        wakers.append(asleep.release)
        try:
            if not self.is_closed:
                asleep.acquire(timeout=seconds)
        finally:
            wakers.remove(asleep.release)


def interrupt(sock: socket.socket) -> None:
    """Wakes whoever waits on the socket. The descriptor stays open, so that its number cannot be reused meanwhile."""
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


async def _cancel_after(seconds: float, work: Awaitable[T]) -> T:
    """Like `asyncio.wait_for`, which before Python 3.12 can swallow a cancellation."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task], timeout=seconds)
    finally:
        if task.cancel():
            # The loop must stop watching the socket before the caller closes it.
            await asyncio.wait([task])
        if not task.cancelled():
            # Marks a failure as seen, in case the caller was cancelled.
            task.exception()
    if task.cancelled():
        raise TimeoutError("timed out")
    return task.result()
