"""The event loop of one run of a function. It has no I/O, and its timers are the call's sleeps."""

import asyncio
import contextlib
import inspect
import itertools
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from contextvars import Context
from typing import Any, NoReturn, Protocol, TypeVar, cast

from ._cancellation import Cancellation, wrap_channels
from ._errors import Misuse
from ._values import seconds_of

T = TypeVar("T")

# A function that spins on `asyncio.sleep(0)` would otherwise block the whole process.
MAX_CALLBACKS = 2_000_000
# Each round of cancellation passes one `finally` block that awaits.
_MAX_DISCARD_ROUNDS = 100

# The callback by which `asyncio.sleep` ends.
_END_SLEEP = asyncio.futures._set_result_unless_cancelled  # type: ignore[attr-defined]


class Owner(Protocol):
    now: int
    """Milliseconds since 1970."""

    def sleep(self, seconds: float, is_shielded: bool) -> asyncio.Future[None]: ...

    def warn(self, text: str) -> None: ...


class _Timer(asyncio.TimerHandle):
    sleep: asyncio.Future[None]


class _Traced(asyncio.Future[T]):
    """Has the same hash in each replay, and reports who takes its result."""

    _hash: int
    _cancellation: Cancellation

    def __hash__(self) -> int:
        return self._hash

    def __await__(self) -> Generator[Any, None, Any]:
        self._cancellation.on_retrieval(self)
        return super().__await__()

    def result(self) -> T:
        self._cancellation.on_retrieval(self)
        return super().result()


class _Future(_Traced[Any]):
    def __init__(self, loop: "Loop") -> None:
        self._hash = loop.next_hash()
        self._cancellation = loop.cancellation
        super().__init__(loop=loop)

    def set_result(self, result: Any) -> None:
        self._cancellation.on_result(self)
        super().set_result(result)


class Work(_Traced[T]):
    """A task or an operation. It also reports who takes its error, or cancels it."""

    def exception(self) -> BaseException | None:
        self._cancellation.on_retrieval(self)
        return super().exception()

    def cancel(self, msg: Any = None) -> bool:
        self._cancellation.on_cancel(self)
        return super().cancel(msg)


class _Task(Work[Any], asyncio.Task[Any]):
    def __init__(self, coroutine: Any, loop: "Loop", **options: Any) -> None:
        self._hash = loop.next_hash()
        self._cancellation = loop.cancellation
        self._cancellation.on_new_task(self)
        super().__init__(coroutine, loop=loop, **options)


class Loop(asyncio.AbstractEventLoop):
    def __init__(self, seed: int, owner: Owner) -> None:
        self.fault: BaseException | None = None
        """The first bug that must make the call stuck even if the function catches it."""
        self.cancellation = Cancellation()
        self.watched_errors: dict[int, list[asyncio.Future[Any]]] = {}
        """By an error's id: the futures of `gather` and `shield` to which it was passed on."""
        self.gather_hashes = itertools.count()
        self._hash = seed
        self.owner = owner
        self._ready: deque[asyncio.Handle] = deque()
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self._failed_tasks: list[asyncio.Task[Any]] = []
        # Kept alive, so that the garbage collector does not decide when their `finally` blocks run.
        self._generators: list[AsyncGenerator[Any, Any]] = []

    def stop_call(self, message: str) -> NoReturn:
        """Raises, and makes the call stuck even if the function catches that."""
        error = Misuse(message)
        self.fault = self.fault or error
        raise error

    def next_hash(self) -> int:
        """A hash for a future. `TaskGroup` and `wait` iterate over sets, which are otherwise ordered by address."""
        self._hash += 1
        return self._hash

    def run_until_idle(self) -> None:
        """Runs callbacks until none is ready, in place of the thread's own loop."""
        outer_loop = asyncio._get_running_loop()
        outer_task = asyncio.current_task(outer_loop) if outer_loop else None
        outer_hooks = sys.get_asyncgen_hooks()
        if outer_task:
            asyncio._leave_task(outer_task.get_loop(), outer_task)
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(self._generators.append, None)
        try:
            self._run_ready()
        finally:
            sys.set_asyncgen_hooks(*outer_hooks)
            asyncio._set_running_loop(outer_loop)
            if outer_task:
                asyncio._enter_task(outer_task.get_loop(), outer_task)

    def _run_ready(self) -> None:
        ready = self._ready
        for _ in range(MAX_CALLBACKS):
            if not ready:
                return
            handle = ready.popleft()
            if not handle.cancelled():
                try:
                    handle._run()
                except SystemExit as error:
                    self.fault = self.fault or error
        self.fault = self.fault or Misuse("the function spins without waiting for an operation: await one in its loop")

    def unnoticed_errors(self) -> list[BaseException]:
        """The exceptions of tasks that nothing has awaited."""
        errors = [task.exception() for task in self._failed_tasks if task._log_traceback]
        return [error for error in errors if error]

    def discard(self) -> None:
        """Ends all tasks. Python cannot free a coroutine without running its `finally` blocks."""
        self._cancel_tasks()
        for generator in self._generators:
            if getattr(generator, "ag_frame", None):
                self.create_task(_close(generator))
        if self.tasks:
            self.run_until_idle()
            self._cancel_tasks()

    def _cancel_tasks(self) -> None:
        for _ in range(_MAX_DISCARD_ROUNDS):
            if not self.tasks:
                return
            for task in list(self.tasks):
                task.cancel()
            self.run_until_idle()
        # These catch every cancellation.
        for task in self.tasks:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with contextlib.suppress(Exception):
                task.get_coro().close()
        self.tasks.clear()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        if self.cancellation.errors and args and isinstance(args[0], asyncio.Future):
            self.cancellation.on_callback(callback, args[0])
        if self.watched_errors and args and isinstance(args[0], asyncio.Future):
            self._follow_error(callback, args[0])
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def _follow_error(self, callback: Any, future: asyncio.Future[Any]) -> None:
        """Both retrieve an error at once, and keep their own future in the callback's variable `outer`."""
        outer_futures = self.watched_errors.get(id(future._exception))
        if outer_futures is not None and getattr(callback, "__module__", None) == "asyncio.tasks":
            outer = inspect.getclosurevars(callback).nonlocals.get("outer") if inspect.isfunction(callback) else None
            if isinstance(outer, asyncio.Future):
                outer_futures.append(outer)

    def time(self) -> float:
        return self.owner.now / 1000

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> _Timer:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> _Timer:
        # Rounded, so that `call_at` makes the same operation: versions of Python differ in which of the two they use.
        seconds = round(float(seconds_of(delay)), 3)
        is_sleep = callback is _END_SLEEP
        timer = _Timer(self.time() + seconds, callback, args, self, context)

        def fire(sleep: asyncio.Future[None]) -> None:
            if timer.cancelled() or sleep.cancelled():
                return
            error = sleep.exception()
            if error is None:
                timer._run()
            elif not is_sleep:
                raise error
            elif not args[0].done():
                args[0].set_exception(error)

        # A timeout is shielded, because the call's cancellation must reach the code inside it.
        timer.sleep = self.owner.sleep(seconds, not is_sleep)
        timer.sleep.add_done_callback(fire)
        return timer

    def _timer_handle_cancelled(self, timer: _Timer) -> None:
        timer.sleep.cancel()

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = _Task(coro, self, **options)
        self.tasks[task] = None
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self.tasks.pop(task, None)
        if task._log_traceback:
            self._failed_tasks.append(task)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # The other reports come from destructors, at times that differ between replays.
        if "handle" in context:
            self.fault = self.fault or context.get("exception")

    def get_debug(self) -> bool:
        return False

    def get_task_factory(self) -> None:
        return None

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False


async def _close(generator: AsyncGenerator[Any, Any]) -> None:
    await generator.aclose()


def _set_of_awaitables(awaitables: Iterable[Any] = ()) -> set[Any]:
    loop = asyncio._get_running_loop()
    if not isinstance(loop, Loop):
        return set(awaitables)
    if isinstance(awaitables, set | frozenset):
        if len(awaitables) > 1 and not all(map(asyncio.isfuture, awaitables)):
            loop.owner.warn("it starts a set of coroutines, which has another order in each replay: pass a list")
        return set(awaitables)
    return {asyncio.ensure_future(each) for each in dict.fromkeys(awaitables)}


def _hash_of_gather(future: Any) -> int:
    loop = future.get_loop()
    if not isinstance(loop, Loop):
        return object.__hash__(future)
    if not hasattr(future, "_hash"):
        future._hash = next(loop.gather_hashes)
    return int(future._hash)


# `as_completed` and `wait` put coroutines and the futures of `gather` into sets, which order them by address, and a
# loop has no hook for that. Replacing the two functions would miss modules that have already imported them. On any
# other loop these replacements do what the originals do.
vars(asyncio.tasks)["set"] = _set_of_awaitables
if _gathering := vars(asyncio.tasks).get("_GatheringFuture"):
    _gathering.__hash__ = _hash_of_gather


def _refusal(method: str) -> Callable[..., NoReturn]:
    def refuse(loop: Loop, *_args: object, **_options: object) -> NoReturn:
        loop.stop_call(f"I/O and threads ({method}) differ between replays: move them into `ctx.run`")

    return refuse


for _method, _ in inspect.getmembers(asyncio.AbstractEventLoop, inspect.isfunction):
    if not _method.startswith("_") and _method not in vars(Loop):
        setattr(Loop, _method, _refusal(_method))


async def _has_known_internals() -> bool:
    started = []

    async def note(number: int) -> None:
        started.append(number)

    for each in asyncio.as_completed([note(number) for number in range(32)]):
        await each
    gathered = asyncio.gather(note(32))
    await gathered
    hash(gathered)
    needed: list[tuple[object, str]] = [(gathered, name) for name in ("_hash", "_children", "_exception")]
    if sys.version_info >= (3, 11):
        needed += [(asyncio.TaskGroup(), name) for name in ("_parent_task", "_exiting")]
    return started == list(range(33)) and all(hasattr(owner, name) for owner, name in needed)


def check_asyncio() -> None:
    """With other internals, replays could swap results and lose cancellations without any error."""
    loop = Loop(0, cast(Owner, None))  # type: ignore[abstract]
    probe = loop.create_task(_has_known_internals())
    loop.run_until_idle()
    if not probe.done() or probe.exception() or not probe.result():
        raise ImportError(
            f"flexlog_functions cannot replay calls with the asyncio of Python {sys.version.split()[0]}: "
            "upgrade the package, or use an earlier Python"
        )


wrap_channels()
check_asyncio()
