"""The client without asyncio: each method is that of the asynchronous one, run over `BlockingIo`."""

from __future__ import annotations

import functools
import os
import ssl
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from typing import Concatenate, Generic, ParamSpec, TypeVar

from ._client import AsyncClient
from ._io import BlockingIo
from ._log import AsyncLog

Inner = TypeVar("Inner")
T = TypeVar("T")
P = ParamSpec("P")


class _Facade(Generic[Inner]):
    _inner: Inner


def _run(work: Awaitable[T]) -> T:
    try:
        work.__await__().send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a coroutine over BlockingIo waited for an event loop")


def _next(items: AsyncGenerator[T, None]) -> T:
    # Through these hooks a running event loop would adopt the generator, and silently end it at its own end.
    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(None, None)
    try:
        return _run(anext(items))
    finally:
        sys.set_asyncgen_hooks(*hooks)


def _call(method: Callable[Concatenate[Inner, P], Awaitable[T]]) -> Callable[Concatenate[_Facade[Inner], P], T]:
    @functools.wraps(method)
    def call(self: _Facade[Inner], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _run(method(self._inner, *args, **kwargs))

    return call


def _iterate(
    method: Callable[Concatenate[Inner, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[_Facade[Inner], P], Generator[T, None, None]]:
    @functools.wraps(method)
    def iterate(self: _Facade[Inner], /, *args: P.args, **kwargs: P.kwargs) -> Generator[T, None, None]:
        items = method(self._inner, *args, **kwargs)
        try:
            while True:
                yield _next(items)
        except StopAsyncIteration:
            return
        finally:
            _run(items.aclose())

    return iterate


class _BlockingClient(AsyncClient):
    _io = BlockingIo


class Log(_Facade[AsyncLog]):
    """A color: a totally ordered log. `Client.color` returns one."""

    def __init__(self, inner: AsyncLog) -> None:
        self._inner = inner
        self.name = inner.name

    def uncommitted(self) -> Log:
        return Log(self._inner.uncommitted())

    uncommitted.__doc__ = AsyncLog.uncommitted.__doc__

    def committed(self) -> Log:
        return Log(self._inner.committed())

    committed.__doc__ = AsyncLog.committed.__doc__

    append = _call(AsyncLog.append)
    append_batch = _call(AsyncLog.append_batch)
    read = _call(AsyncLog.read)
    last = _call(AsyncLog.last)
    tail = _call(AsyncLog.tail)
    records = _iterate(AsyncLog.records)
    follow = _iterate(AsyncLog.follow)
    trim = _call(AsyncLog.trim)
    info = _call(AsyncLog.info)
    stats = _call(AsyncLog.stats)
    create = _call(AsyncLog.create)
    set_retention = _call(AsyncLog.set_retention)
    compaction = _call(AsyncLog.compaction)
    set_compaction = _call(AsyncLog.set_compaction)
    tombstone_horizon = _call(AsyncLog.tombstone_horizon)
    labels = _call(AsyncLog.labels)
    replace_labels = _call(AsyncLog.replace_labels)
    delete = _call(AsyncLog.delete)


class Client(_Facade[AsyncClient]):
    """A blocking client, which threads and forked processes may share. Close it, or use it in `with`."""

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        tls: ssl.SSLContext | str | os.PathLike[str] | None = None,
        timeout: float = 60,
        retry_for: float = 30,
        idempotent: bool = False,
    ) -> None:
        self._inner = _BlockingClient(
            url, token=token, tls=tls, timeout=timeout, retry_for=retry_for, idempotent=idempotent
        )

    __init__.__doc__ = AsyncClient.__init__.__doc__

    def color(self, name: str) -> Log:
        """The log of this name. The first append creates it."""
        return Log(self._inner.color(name))

    colors = _iterate(AsyncClient.colors)
    append_atomic = _call(AsyncClient.append_atomic)
    status = _call(AsyncClient.status)
    close = _call(AsyncClient.close)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
