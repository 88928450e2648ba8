"""Follows the error of a call's cancellation from task to task.

A task is *informed* once it has received that error or the outcome of an informed task, or such a task has reached it
through an event, a queue or a future. The worker keeps the cancellation pending until an informed task makes an
operation. That may be a task that nothing waits for, so until the main task is informed, the waits of uninformed tasks
are marked `unaware`. The worker fails them, unless its journal shows that an earlier SDK has let them run.

The loop sees only that a task is woken, and nothing of a message that is read later. So methods of asyncio's events,
queues and locks are wrapped. On other loops they behave as before.
"""

import asyncio
import functools
import sys
from collections.abc import Callable
from typing import Any

from ._errors import Error, inner_errors


class Cancellation:
    def __init__(self) -> None:
        self.errors: dict[BaseException, int] = {}
        """The errors that carry a cancellation, numbered from 1."""
        self._informed: dict[asyncio.Future[Any], int] = {}
        """The number of the latest error that each task has received."""
        self._unwanted: set[asyncio.Future[Any]] = set()
        self._messages: dict[tuple[object, int], tuple[int, object]] = {}
        """By channel and the item's id: the sender's number, and the item, so that no other gets its id."""
        self._observed = 0
        self._is_silent = False

    def add(self, error: BaseException) -> None:
        self.errors[error] = len(self.errors) + 1

    def on_result(self, future: asyncio.Future[Any]) -> None:
        """The current task wakes another."""
        if self.errors and not self._is_silent and asyncio._get_running_loop() is future.get_loop():
            self._inform(future, self._current_number())

    def set_event(self, original: Callable[..., None], event: asyncio.Event) -> None:
        if not vars(event)["_value"]:
            self._messages[event, id(None)] = self._current_number(), None
        original(event)

    def put_item(self, original: Callable[..., None], queue: asyncio.Queue[Any], item: object) -> None:
        original(queue, item)
        self._messages[queue, id(item)] = self._current_number(), item

    def receive(self, original: Callable[[Any], Any], channel: object) -> Any:
        """Looks at an event, or takes an item from a queue."""
        result = original(channel)
        item = None if isinstance(channel, asyncio.Event) and result else result
        if message := self._messages.get((channel, id(item))):
            self._inform(asyncio.current_task(), message[0])
        return result

    def wake_silently(self, original: Callable[..., Any], channel: Any, *waiters: Any) -> Any:
        """Releasing a lock, or working off a queue, tells the woken task nothing. Putting an item does."""
        was_silent, self._is_silent = self._is_silent, not waiters or waiters[0] is channel._putters
        try:
            return original(channel, *waiters)
        finally:
            self._is_silent = was_silent

    def on_cancel(self, future: asyncio.Future[Any]) -> None:
        """Code that cancels a task and then awaits it discards the outcome."""
        if self.errors:
            self._unwanted.add(future)

    def on_new_task(self, task: asyncio.Future[Any]) -> None:
        if self.errors:
            self._inform(task, self._current_number())

    def on_retrieval(self, future: asyncio.Future[Any]) -> None:
        if self.errors and asyncio._get_running_loop() is future.get_loop():
            self._inform(asyncio.current_task(), self._carried_by(future))

    def on_callback(self, callback: Any, future: asyncio.Future[Any]) -> None:
        """A future has ended, and wakes a task or reports to a `TaskGroup`."""
        owner: Any = getattr(callback, "__self__", None)
        if isinstance(owner, asyncio.Task):
            self._inform(owner, self._carried_by(future))
        elif hasattr(owner, "_parent_task") and (future._exception or getattr(owner, "_exiting", False)):
            self._inform(owner._parent_task, self._carried_by(future))

    def _inform(self, task: asyncio.Future[Any] | None, number: int) -> None:
        if task and number > self._informed.get(task, 0):
            self._informed[task] = number

    def _carried_by(self, future: asyncio.Future[Any]) -> int:
        if not future.done() or future.cancelled() or future in self._unwanted:
            return 0
        # Those of `gather`, which passes on either one error or all outcomes.
        children = getattr(future, "_children", ())
        if error := future._exception:
            children = [child for child in children if child._exception is error]
        return max(self._informed.get(future, 0), self._number_of(error), *map(self._carried_by, children))

    def _number_of(self, error: BaseException | None) -> int:
        inner = inner_errors(error) if error else []
        return max((self.errors.get(each, 0) for each in inner if isinstance(each, Error)), default=0)

    def _current_number(self) -> int:
        task = asyncio.current_task()
        self._inform(task, self._number_of(sys.exc_info()[1]))
        return self._informed.get(task, 0) if task else 0

    def observe(self, main: asyncio.Future[Any]) -> bool:
        """Whether the current task's operation is the first reaction to an error."""
        number = self._current_number()
        # A failing `TaskGroup` lets its other tasks clean up before its owner runs again.
        if self._is_cleaning_up(main):
            number = len(self.errors)
        if number <= self._observed:
            return False
        self._observed = len(self.errors)
        return True

    def is_owed(self, main: asyncio.Future[Any]) -> bool:
        """Whether the current task's next wait must fail, although the worker would run it."""
        if not self._observed or main in self._informed:
            return False
        return not self._current_number() and not self._is_cleaning_up(main)

    def _is_cleaning_up(self, main: asyncio.Future[Any]) -> bool:
        return asyncio.current_task() is not main and isinstance(sys.exc_info()[1], asyncio.CancelledError)


def _wrap(kind: type, name: str, hook: Callable[..., Any]) -> None:
    original = getattr(kind, name)

    @functools.wraps(original)
    def method(*arguments: Any, **options: Any) -> Any:
        found = getattr(asyncio._get_running_loop(), "cancellation", None)
        if type(found) is Cancellation and found.errors:
            return hook(found, original, *arguments, **options)
        return original(*arguments, **options)

    setattr(kind, name, method)


def wrap_channels() -> None:
    wait = asyncio.Event.wait

    @functools.wraps(wait)
    async def look_and_wait(self: asyncio.Event) -> bool:
        return asyncio.Event.is_set(self) or await wait(self)

    asyncio.Event.wait = look_and_wait  # type: ignore[assignment, method-assign]
    _wrap(asyncio.Event, "set", Cancellation.set_event)
    _wrap(asyncio.Event, "is_set", Cancellation.receive)
    _wrap(asyncio.Queue, "put_nowait", Cancellation.put_item)
    _wrap(asyncio.Queue, "get_nowait", Cancellation.receive)
    _wrap(asyncio.Queue, "_wakeup_next", Cancellation.wake_silently)
    _wrap(asyncio.Queue, "task_done", Cancellation.wake_silently)
    _wrap(asyncio.Lock, "_wake_up_first", Cancellation.wake_silently)
    _wrap(asyncio.Semaphore, "_wake_up_next", Cancellation.wake_silently)
