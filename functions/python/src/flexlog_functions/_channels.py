"""Lets an event or a queue carry a cancellation to a task that looks only later, and keeps a lock from doing so.

The loop sees only that a task is woken, so their methods are wrapped. On other loops they behave as before.
"""

import asyncio
import functools
from collections.abc import Callable
from typing import Any

from ._cancellation import Cancellation

_set = asyncio.Event.set
_is_set = asyncio.Event.is_set
_wait = asyncio.Event.wait
_put = asyncio.Queue.put_nowait
_get = asyncio.Queue.get_nowait
_SILENT = [
    (asyncio.Lock, "_wake_up_first"),
    (asyncio.Semaphore, "_wake_up_next"),
    (asyncio.Queue, "_wakeup_next"),
    (asyncio.Queue, "task_done"),
]


def _cancellation() -> Cancellation | None:
    found = getattr(asyncio._get_running_loop(), "cancellation", None)
    return found if type(found) is Cancellation and found.errors else None


@functools.wraps(_set)
def _set_event(self: asyncio.Event) -> None:
    if not _is_set(self) and (cancellation := _cancellation()):
        cancellation.on_send(self, None)
    _set(self)


@functools.wraps(_is_set)
def _is_event_set(self: asyncio.Event) -> bool:
    if _is_set(self) and (cancellation := _cancellation()):
        cancellation.on_receive(self, None)
    return _is_set(self)


@functools.wraps(_wait)
async def _wait_for_event(self: asyncio.Event) -> bool:
    return _is_event_set(self) or await _wait(self)


@functools.wraps(_put)
def _put_item(self: asyncio.Queue[Any], item: Any) -> None:
    _put(self, item)
    if cancellation := _cancellation():
        cancellation.on_send(self, item)


@functools.wraps(_get)
def _get_item(self: asyncio.Queue[Any]) -> Any:
    item = _get(self)
    if cancellation := _cancellation():
        cancellation.on_receive(self, item)
    return item


def _silenced(wake: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(wake)
    def wake_silently(self: Any, *waiters: Any) -> Any:
        cancellation = _cancellation()
        # A queue wakes its getters and its putters by the same method.
        if not cancellation or (waiters and waiters[0] is not self._putters):
            return wake(self, *waiters)
        cancellation.is_silent = True
        try:
            return wake(self, *waiters)
        finally:
            cancellation.is_silent = False

    return wake_silently


def wrap_channels() -> None:
    for kind, name in _SILENT:
        setattr(kind, name, _silenced(getattr(kind, name)))
    for method in _set_event, _is_event_set, _wait_for_event:
        setattr(asyncio.Event, method.__name__, method)
    for transfer in _put_item, _get_item:
        setattr(asyncio.Queue, transfer.__name__, transfer)
