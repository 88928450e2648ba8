"""The connections of one client.

A connection has one owner: the pool while it is idle, and otherwise the request that acquired it. Only the owner reads,
writes, polls or closes it. It returns to the pool only after a complete response, so no request can receive the answer
to one that failed or was cancelled. A forked child starts with an empty pool.
"""

import os
import socket
import threading
import time
import weakref
from collections.abc import Hashable

from ._io import MAX_REQUESTS, Io, interrupt
from ._route import Route
from ._stream import Stream


class ClosedError(RuntimeError):
    def __init__(self, message: str = "the client has been closed: create a new one") -> None:
        super().__init__(message)


class Pool:
    def __init__(self, io: Io) -> None:
        self._io = io
        self._pid = os.getpid()
        # Reentrant, since a signal handler or the garbage collector may close a client or a follower at any point.
        self._lock = threading.RLock()
        # Every open connection, with the origin and scope that it serves.
        self._open: dict[Stream, Hashable] = {}
        # The idle ones as an ordered set, oldest first.
        self._idle: dict[Stream, bool] = {}
        _pools.add(self)

    async def acquire(self, route: Route, timeout: float) -> Stream:
        """An idle or new connection, which the caller must `release`."""
        self.drop_inherited()
        key = route.url.origin, self._io.scope()
        while stream := self._take_idle(key):
            if stream.is_quiet():
                stream.reuse()
                return stream
            self.release(stream, reuse=False)
        self.check_open()
        peer = route.proxy or route.url
        failure = OSError(f"{peer.host} has no address")
        for family, kind, protocol, _, address in await self._io.resolve(peer.host, peer.port, timeout):
            try:
                stream = Stream(self._io, socket.socket(family, kind, protocol), timeout)
                await self._connect(stream, key, address)
                break
            except OSError as cause:
                failure = cause
        else:
            raise failure
        try:
            self.check_open()
            await route.establish(stream)
        except BaseException:
            self.release(stream, reuse=False)
            raise
        return stream

    async def _connect(self, stream: Stream, key: Hashable, address: object) -> None:
        try:
            with self._lock:
                self._open[stream] = key
            self.check_open()
            stream.tcp.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._io.connect(stream.tcp.socket, address, stream.tcp.timeout)
        except BaseException:
            self.release(stream, reuse=False)
            raise

    def _take_idle(self, key: Hashable) -> Stream | None:
        now = time.monotonic(), time.time()
        found = None
        with self._lock:
            for stream in self._idle.copy():
                if stream.is_stale(*now):
                    self._discard(stream)
                elif self._open.get(stream) == key:
                    found = stream
            return found if found and self._idle.pop(found, None) else None

    def release(self, stream: Stream, *, reuse: bool) -> None:
        self.drop_inherited()
        with self._lock:
            if not reuse or self._io.is_closed or stream not in self._open:
                self._discard(stream)
                return
            self._idle[stream] = True
            if len(self._idle) > MAX_REQUESTS:
                self._discard(next(iter(self._idle)))

    def _discard(self, stream: Stream) -> None:
        self._idle.pop(stream, None)
        self._open.pop(stream, None)
        stream.tcp.socket.close()

    def check_open(self) -> None:
        if self._io.is_closed:
            raise ClosedError

    def close(self) -> None:
        """Closes the idle connections, and wakes the owners of the others."""
        self.drop_inherited()
        self._io.close()
        with self._lock:
            for stream in self._idle.copy():
                self._discard(stream)
            for stream in self._open.copy():
                interrupt(stream.tcp.socket)

    def drop_inherited(self) -> None:
        """In a forked child, closes its copies of the parent's sockets, which does not affect the parent.

        The fork hook alone is not enough: a server that forks in C, such as uWSGI, may not run it.
        """
        pid = os.getpid()
        if self._pid == pid:
            return
        with _fork_locks.setdefault(pid, threading.RLock()):
            if self._pid != pid:
                # A thread of the parent may have held the lock.
                self._lock = threading.RLock()
                for stream in self._open.copy():
                    self._discard(stream)
                self._io.drop_inherited()
                self._pid = pid


_pools: "weakref.WeakSet[Pool]" = weakref.WeakSet()
# By process id, so that a child never waits for a lock that it has inherited.
_fork_locks: "dict[int, threading.RLock]" = {}


def _after_fork() -> None:
    for pool in _pools:
        pool.drop_inherited()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
