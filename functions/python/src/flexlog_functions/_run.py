"""One run of a function from its beginning: its operations, their answers and its turns. It does no I/O."""

import asyncio
import contextlib
import contextvars
import functools
import hashlib
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar

from ._defaults import Defaults
from ._effects import Effect
from ._errors import Cancelled, Error, Failed, Misuse, WrongInput, error_from_json, error_to_json, inner_errors, report
from ._fingerprint import Memos
from ._json import Decoder, Mismatch, check_from_outside, dumps
from ._loop import Loop, Work
from ._order import Order
from ._warnings import describe, log, log_once

T = TypeVar("T")

WAITS = frozenset(["sleep", "promise", "signal", "receive", "effect", "call"])
# The operations whose failure means that something was not stored or sent.
_CHANGES = frozenset(["write", "delete", "send", "append", "notify", "post"])
# The worker's limit. Without it here, a loop that never awaits its operations would fill the memory.
MAX_TURN_LENGTH = 64 * 2**20
_MAX_LINE_BYTES = 8 * 2**20 - 256
# A worker keeps no more for one call.
_MAX_WARNINGS = 8
_MAX_WARNING_LENGTH = 1000

LOST_ERROR = "it never awaited this error: "
# The worker's own text, so that the call's page shows it once.
_REPEATED_SIGNAL = (
    "it waits again for the signal '{}', and gets the same value: "
    "to take each value once, use `receive`, and send messages"
)


def find_excess(line: str, what: str) -> str | None:
    """Says why the worker could not read this message. It refuses smaller excesses itself."""
    if len(line) * 4 <= _MAX_LINE_BYTES or len(line.encode(errors="replace")) <= _MAX_LINE_BYTES:
        return None
    return f"{what} has more than 8 MiB: store it elsewhere, and pass a reference to it"


class Operation(Work[T]):
    """An operation that has begun. Await it for its result; `cancel()` drops it."""

    def __init__(self, run: "Run", kind: str, decode: Decoder | None) -> None:
        self._hash = run.loop.next_hash()
        self._cancellation = run.loop.cancellation
        super().__init__(loop=run.loop)
        self._run = run
        self._kind = kind
        self._decode = decode
        self._position = run.operations
        self._signal: str | None = None
        self._task = asyncio.current_task(run.loop) if kind == "effect" else None

    def __await__(self) -> Generator[Any, None, T]:
        # The inherited method would bypass `result`.
        if not self.done():
            self._run.check_caller()
            self._asyncio_future_blocking = True
            yield self
        return self.result()

    def cancel(self, msg: Any = None) -> bool:
        was_waiting = super().cancel(msg)
        if was_waiting and self._kind in WAITS:
            self._run.drop(self._position)
        return was_waiting


class Promise(Operation[T]):
    """A value that is supplied from outside."""

    @property
    def id(self) -> str:
        """What `Client.resolve` and `POST /promises/ID` take."""
        return f"{self._run.id}-{self._position}"


class Receive(Operation[T]):
    """A wait for a message. Once its waiters have left, as after `asyncio.wait`, it takes none until the next comes."""

    _fields: dict[str, Any]
    _waiters = 0
    _is_suspended = False
    _is_noticed = False

    def add_done_callback(self, fn: Callable[[Any], object], /, *, context: Any = None) -> None:
        self._resume()
        self._waiters += 1
        self._is_noticed = True
        super().add_done_callback(fn, context=context or contextvars.copy_context())

    def remove_done_callback(self, fn: Callable[[Any], object], /) -> int:
        removed = super().remove_done_callback(fn)
        self._waiters -= removed
        self._run.deserted.append(self)
        return removed

    def done(self) -> bool:
        self._resume()
        self._is_noticed |= super().done()
        return super().done()

    def result(self) -> T:
        self._is_noticed = True
        return super().result()

    def _suspend(self) -> None:
        if not self._waiters and not super().done():
            self._is_suspended = True
            self._run.drop(self._position)

    def _resume(self) -> None:
        if self._is_suspended and not super().done():
            self._is_suspended = False
            self._run.begin(self, self._fields)


class Run:
    """Takes a turn for the start and for each answer, and passes the lines of its messages to `emit`."""

    def __init__(self, start: dict[str, Any], emit: Callable[[str], None], code: object) -> None:
        self.id: str = start["id"]
        self.function: str = start["function"]
        self.key: str | None = start.get("key")
        self.now: int = start["now"]
        self.traceparent: str | None = start.get("traceparent")
        # Depends on the call, since asyncio keeps the tasks of all loops in one set.
        self.loop = Loop(int.from_bytes(self._digest("tasks")[:6], "big"), self)  # type: ignore[abstract]
        self.operations = 0
        self.effects: dict[int, Effect] = {}
        """The effects that the function waits for, by position."""
        self.eager_effects: list[int] | None = None
        """The effects that the last turn has marked as started; None if it may mark none."""
        self.memos = Memos(code)
        self.order = Order(self.warn, self.loop.stop_call)
        self.dropped: set[int] = set()
        self.is_over = False
        self._end_line: str | None = None
        self._seed: str | None = start.get("seed")
        self._is_seeded = "salt" in start
        """A call that began with an earlier worker or SDK keeps the rules of those."""
        self.salt: int = start.get("salt", 0)
        """Tells the idempotency keys of its effects from those of other applications."""
        self.deserted: list[Receive[Any]] = []
        """The waits for messages that have lost a waiter in this turn."""
        self._unawaited_messages: list[Receive[Any]] = []
        self._warnings: set[str] = set()
        self._received_signals: set[str] = set()
        self._unreadable: list[Exception] = []
        self._emit = emit
        self._waiting: dict[int, Operation[Any]] = {}
        self._failed: list[Operation[Any]] = []
        self._refused: list[tuple[Operation[Any], Exception]] = []
        """The changes that have failed."""
        self._has_succeeded = False
        self._actions_in_turn: set[str | None] = set()
        """The names of the turn's effects, and None if it has other changes or calls."""
        self._cancellable_in_turn: set[int] = set()
        self._draws = 0
        self._turn_length = 0

    @property
    def has_returned(self) -> bool:
        """The function has its outcome. The call ends once the open effects and changes are answered."""
        return self._end_line is not None

    def read(self, encoded: Any, hint: Any, subject: str) -> Any:
        """`from_json`, with the same result in every replay."""
        if hint is Any or hint is type(encoded) or (hint is None and encoded is None):
            return encoded
        return self._defaults.read(encoded, hint, subject, self.now)

    def read_from_outside(self, encoded: Any, hint: Any, subject: str) -> Any:
        """A wrong value is the caller's fault, so it raises `Failed`."""
        try:
            check_from_outside(encoded, subject)
            return self.read(encoded, hint, subject)
        except Mismatch as mismatch:
            raise Failed(str(mismatch)) from None
        except RecursionError:
            raise Failed(f"{subject} is nested too deeply for its type: flatten it") from None

    @functools.cached_property
    def _defaults(self) -> Defaults:
        return Defaults((lambda name: self._digest(f"default {self._seed} {name}")) if self._seed else None, self.warn)

    def warn(self, text: str) -> None:
        """Logs a suspicion once in this process, and tells the worker."""
        log_once(describe(self.function, text))
        self._tell(text)

    def _tell(self, warning: str) -> None:
        if warning not in self._warnings and len(self._warnings) < _MAX_WARNINGS:
            self._warnings.add(warning)
            self._emit(dumps({"warning": {"message": warning[:_MAX_WARNING_LENGTH]}}))

    def _digest(self, purpose: str) -> bytes:
        return hashlib.sha256(f"{self.id} {purpose}".encode()).digest()

    def draw(self) -> bytes:
        """32 pseudorandom bytes. Calls in progress depend on this sequence, so it must never change."""
        self.check_caller()
        self._draws += 1
        source = self._seed if self._is_seeded else self.id
        return hashlib.sha256(f"{source} random {self._draws}".encode()).digest()

    def check_caller(self) -> None:
        if asyncio._get_running_loop() is not self.loop:
            raise Misuse(
                f"the context of {self.function!r} is used in an effect or outside its call: "
                "use it in the function, and pass values to the effect"
            )

    def submit(self, kind: str, fields: dict[str, Any], decode: Decoder | None = None) -> Operation[Any]:
        """Begins an operation. In a discarded run it is never sent and never answered."""
        self.check_caller()
        if kind == "receive" and self._is_seeded:
            receive: Receive[Any] = Receive(self, kind, decode)
            receive._fields = fields
            return self.begin(receive, fields)
        return self.begin((Promise if kind == "promise" else Operation)(self, kind, decode), fields)

    def begin(self, operation: Operation[Any], fields: dict[str, Any]) -> Operation[Any]:
        """Gives an operation the next position, and sends it."""
        self.check_caller()
        kind = operation._kind
        operation._position = self.operations
        if self.is_over or self.has_returned:
            return operation
        cancellation = self.loop.cancellation
        is_cancellable = kind in WAITS and "shield" not in fields
        is_unaware = False
        if cancellation.errors:
            # The worker applies `observed` to the whole turn, so it would also let an earlier wait through.
            if not self._cancellable_in_turn and cancellation.observe(self._main):
                self._emit('{"observed":{}}')
            is_unaware = is_cancellable and cancellation.is_owed(self._main)
        if is_unaware:
            fields.pop("started", None)
        line = dumps({kind: {"op": self.operations, **fields}})
        self._turn_length += len(line)
        if self._turn_length > MAX_TURN_LENGTH:
            self.loop.stop_call("the function makes more than 64 MiB of operations at once: await some of them first")
        if kind != "effect" and (excess := find_excess(line, f"the operation {kind!r}")):
            error = Failed(excess)
            if kind in _CHANGES or kind == "call":
                self._on_refusal(operation, error)
            self._fail(operation, error)
            return operation
        if kind in _CHANGES or kind in ("effect", "call"):
            self._actions_in_turn.add(fields["name"] if kind == "effect" else None)
        if kind == "signal":
            operation._signal = fields["name"]
            if operation._signal in self._received_signals:
                self.warn(_REPEATED_SIGNAL.format(operation._signal))
        if is_unaware:
            self._emit('{"unaware":{}}')
        self._emit(line)
        self._waiting[self.operations] = operation
        if is_cancellable:
            self._cancellable_in_turn.add(self.operations)
        self.operations += 1
        return operation

    def refuse(self, kind: str, message: str) -> Operation[Any]:
        """An operation that fails without reaching the worker."""
        self.check_caller()
        operation: Operation[Any] = Operation(self, kind, None)
        self._fail(operation, Failed(message))
        return operation

    def sleep(self, seconds: float, is_shielded: bool) -> Operation[None]:
        """Begins the sleep behind one of asyncio's timers."""
        return self.submit("sleep", {"seconds": seconds, "shield": True} if is_shielded else {"seconds": seconds})

    def drop(self, position: int) -> None:
        if not self.is_over and not self.has_returned and position in self._waiting:
            del self._waiting[position]
            self.effects.pop(position, None)
            self._cancellable_in_turn.discard(position)
            self.dropped.add(position)
            self._emit(dumps({"drop": {"op": position}}))

    def tasks_around(self, position: int) -> list[asyncio.Task[Any]]:
        """The task that has made an effect, and the function's own."""
        operation = self._waiting.get(position)
        return [operation._task, self._main] if operation is not None and operation._task else []

    def start(self, main: Coroutine[Any, Any, Any], is_eager: bool) -> None:
        """`main` returns the call's result as JSON."""
        self._main = self.loop.create_task(main)
        self._take_turn(is_eager)

    def answer(self, answer: dict[str, Any]) -> None:
        self.now = answer["now"]
        effect = self.effects.pop(answer["op"], None)
        operation = self._waiting.pop(answer["op"], None)
        is_refused = "fail" in answer and operation is not None and operation._kind in _CHANGES
        if operation is not None and is_refused and (self.has_returned or operation.cancelled()):
            self._on_refusal(operation, error_from_json(answer["fail"]))
        if self.has_returned:
            if effect and "fail" in answer:
                self._log_lost(error_from_json(answer["fail"]))
            self.eager_effects = None
            self._end_after_effects()
            return
        if operation is not None and not operation.done():
            self._settle(operation, answer)
        self._take_turn(answer.get("eager", False))

    def _settle(self, operation: Operation[Any], answer: dict[str, Any]) -> None:
        error: Exception
        if "fail" in answer:
            error = error_from_json(answer["fail"])
            if answer.get("cancellation"):
                self.loop.cancellation.add(error)
            if operation._kind in _CHANGES:
                self._on_refusal(operation, error)
        else:
            value = answer["done"]
            self.order.receive(value)
            if isinstance(operation, Receive) and not operation._is_noticed:
                self._unawaited_messages.append(operation)
            if operation._signal:
                self._received_signals.add(operation._signal)
            try:
                operation.set_result(operation._decode(value) if operation._decode else None)
                return
            except Exception as raised:
                error = raised
                self._unreadable.append(error)
        self._fail(operation, error)

    def _fail(self, operation: Operation[Any], error: Exception) -> None:
        operation.set_exception(error)
        self._failed.append(operation)

    def _on_refusal(self, operation: Operation[Any], error: Exception) -> None:
        self._refused.append((operation, error))
        self.loop.watched_errors[id(error)] = []

    def _find_lost_change(self, unnoticed: list[BaseException]) -> Misuse | None:
        for operation, error in self._refused:
            is_received = operation.done() and operation._exception is error and not operation._log_traceback
            is_in_gather = any(each._log_traceback for each in self.loop.watched_errors[id(error)])
            if not is_received or is_in_gather or any(error is each for each in unnoticed):
                return Misuse(
                    f"the function never awaited its {operation._kind!r}, which was refused: {error}. "
                    "Correct the operation, or await it and handle `Failed`"
                )
        return None

    def _take_turn(self, is_eager: bool) -> None:
        self.eager_effects = [] if is_eager else None
        self._turn_length = 0
        self._cancellable_in_turn.clear()
        self._actions_in_turn.clear()
        self.loop.run_until_idle()
        # That sets the loop's fault.
        with contextlib.suppress(Misuse):
            self.order.check_actions(self._actions_in_turn)
        while self.deserted:
            self.deserted.pop()._suspend()
        if self.loop.fault:
            self._report_bug(self.loop.fault)
        elif self._main.done():
            self._end()
        elif self._waiting:
            self._emit('{"idle":{}}')
        else:
            advice = "the function waits, but for no operation of its context: move other waiting into `ctx.run`"
            self._report_bug(next(iter(self.loop.unnoticed_errors()), Misuse(advice)))

    def _end(self) -> None:
        errors: list[BaseException] = []
        try:
            outcome = {"done": self._main.result()}
        except BaseException as error:
            errors = inner_errors(error)
        unnoticed = [inner for error in self.loop.unnoticed_errors() for inner in inner_errors(error)]
        for bug in errors + unnoticed:
            if not isinstance(bug, Error):
                self._report_bug(bug)
                return
        if errors and isinstance(errors[0], Error):
            outcome = {"fail": error_to_json(errors[0])}
        self._has_succeeded = not errors
        if self._has_succeeded and (lost_change := self._find_lost_change(unnoticed)):
            self._report_bug(lost_change)
            return
        self._refused.clear()
        unnoticed += [lost for each in self._failed if each._log_traceback and (lost := each.exception())]
        for ignored in unnoticed:
            self._log_lost(ignored)
        line = dumps({"end": outcome})
        if excess := find_excess(line, f"the result of {self.function!r}"):
            line = dumps({"end": {"fail": error_to_json(Failed(excess))}})
        # The worker gives these messages to another call, or reports them.
        for receive in self._unawaited_messages:
            if not receive._is_noticed:
                self._emit(dumps({"drop": {"op": receive._position}}))
        self._end_line = line
        self.loop.discard()
        self._end_after_effects()

    def _end_after_effects(self) -> None:
        assert self._end_line
        if self._has_succeeded and (lost_change := self._find_lost_change([])):
            self._report_bug(lost_change)
        elif self.effects or (self._has_succeeded and any(each._kind in _CHANGES for each in self._waiting.values())):
            self._emit('{"idle":{"returned":true}}')
        else:
            self._emit(self._end_line)
            self.discard()

    def _log_lost(self, error: BaseException) -> None:
        if not isinstance(error, Cancelled):
            log.warning("call %s of %r never awaited this error: %s", self.id, self.function, error)
            self._tell(f"{LOST_ERROR}{error}")

    def _report_bug(self, error: BaseException) -> None:
        log.error("call %s of %r is stuck", self.id, self.function, exc_info=error)
        # Only a crash can make a dead letter. The rest are faults of the deployment, or the refusals of this package.
        is_refusal = isinstance(error, Misuse | Mismatch) or any(error is each for each in self._unreadable)
        has_crashed = isinstance(error, WrongInput) or not is_refusal
        self._emit(dumps({"stuck": report(error) | {"crashed": has_crashed}}))
        self.discard()

    def discard(self) -> None:
        """Ends the run without another message."""
        if not self.is_over:
            self.is_over = True
            self.loop.discard()
            self._waiting.clear()
            self.effects.clear()
