"""The interface of the in-memory worker."""

import asyncio
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone
from typing import Any, Generic, TypeVar

from .._app import App
from .._errors import Refused, error_from_json
from .._json import from_json, to_json, to_json_for
from .._names import Function, In, Out, Table, check_callable, signal_target
from .._values import Duration, Record, milliseconds_of, seconds_of, time_of
from ._engine import CallState, Engine, failure
from ._limits import find_refusal
from ._replay import Message

T = TypeVar("T")

_START = datetime(2030, 1, 1, tzinfo=timezone.utc)


class Worker:
    """Runs the functions of apps in memory, with a virtual clock. A later app's function replaces one of its name.

    It speaks the real protocol, and replays each function from its beginning after every step. A replay that differs
    raises `Nondeterminism`, and any other bug `Stuck`. Effects really run, one at a time, and take no virtual time.
    Limits on concurrency and rate are not applied. A method returns when nothing more can happen at the current time.
    """

    def __init__(self, *apps: App, now: datetime = _START, strict: bool = False) -> None:
        """With `strict`, a warning raises `Nondeterminism` too."""
        self._engine = Engine(apps, milliseconds_of(now), strict)
        self._loop = asyncio.new_event_loop()
        weakref.finalize(self, self._loop.close)

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        if asyncio._get_running_loop() is None:
            return self._loop.run_until_complete(work)
        # The test itself is async, and a thread runs only one loop.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(self._loop.run_until_complete, work).result()

    @property
    def now(self) -> datetime:
        """The virtual time."""
        return time_of(self._engine.now)

    @property
    def warnings(self) -> list[str]:
        """What a real worker would show as warnings on the pages of the calls so far, each text once."""
        return self._engine.warnings.copy()

    def advance(self, duration: Duration) -> None:
        """Lets virtual time pass."""
        if seconds_of(duration) < 0:
            raise ValueError(f"invalid duration {duration}: time only moves forward")
        self._run(self._engine.run_until(self._engine.now + round(seconds_of(duration) * 1000)))

    def start(self, function: Function[In, Out], input: In) -> "Call[Out]":
        """Starts a call, and runs it until it waits or ends."""
        check_callable(function)
        encoded = function._encode_input(input)
        fields = {"function": function.name, "key": function._key, "input": encoded}
        if mismatch := self._engine.find_key_mismatch(fields):
            raise Refused(mismatch, 400)
        if excess := find_refusal("call", fields):
            raise Refused(excess, 413)
        state = self._engine.create(fields)
        self.advance(0)
        return Call(self, state, function._hints[1])

    def call(self, function: Function[In, Out], input: In) -> Out:
        """Runs a call to its end; see `Call.result`."""
        return self.start(function, input).result()

    @property
    def promises(self) -> list[str]:
        """The ids of the promises that calls wait for, by the age of the call and then of the promise."""
        waits = [wait for call in self._engine.calls.values() for wait in call.waits.values()]
        return [f"{wait.call.id}-{wait.fields['op']}" for wait in waits if wait.kind == "promise"]

    def resolve(self, promise: str, value: object) -> None:
        """Supplies the value of a promise."""
        self._settle(promise, {"done": to_json_for(value, Any, "the promise's value")})

    def reject(self, promise: str, message: str) -> None:
        """Makes a promise raise `Failed`."""
        self._settle(promise, failure(message))

    def _settle(self, promise: str, outcome: Message) -> None:
        if promise not in self.promises:
            raise LookupError(f"no call waits for the promise {promise!r}: choose one of {self.promises}")
        call, _, position = promise.partition("-")
        self._engine.settle(self._engine.calls[call].waits[int(position)], outcome)
        self.advance(0)

    def signal(self, call: str | Function[Any, Any], name: str, value: object = None) -> str:
        """See `Client.signal`."""
        return self._deliver("notify", call, name, value, self._engine.notify)

    def send_message(
        self, call: str | Function[Any, Any], name: str, value: object = None, *, idempotency_key: str | None = None
    ) -> str:
        """See `Client.send_message`."""
        return self._deliver("post", call, name, value, lambda fields: self._engine.post(fields, idempotency_key))

    def _deliver(self, kind: str, call: Any, name: str, value: object, deliver: Callable[[Message], str]) -> str:
        fields = {"name": name, "value": to_json_for(value, Any, f"the value for {name!r}")}
        if refusal := find_refusal(kind, fields):
            raise Refused(refusal, 400)
        receiver = deliver(fields | signal_target(call))
        self.advance(0)
        return receiver

    def cancel(self, call: str) -> None:
        """Cancels the call with this id."""
        if call not in self._engine.calls:
            raise LookupError(f"there is no call {call!r}: pass a `Call.id`, or the result of `ctx.send`")
        self._engine.cancel(self._engine.calls[call])
        self.advance(0)

    def write(self, table: Table[T], key: str, value: T) -> None:
        """Sets a value, as a function would."""
        self._engine.tables[table.name][key] = to_json_for(value, table._hints[0], f"the value of {key!r}")

    def table(self, table: Table[T]) -> dict[str, T]:
        """A copy of the table's contents."""
        entries = sorted(to_json(self._engine.tables[table.name], table.name).items())
        return {key: from_json(value, table._hints[0], f"the value of {key!r}") for key, value in entries}

    def records(self, color: str) -> list[Record]:
        """The records that functions have appended to a color."""
        return [Record(color, f"1.{index}", **record) for index, record in enumerate(self._engine.colors[color])]


class Call(Generic[Out]):
    """A call that `Worker.start` has begun."""

    def __init__(self, worker: Worker, state: CallState, hint: Any) -> None:
        self.id = state.id
        self._worker = worker
        self._state = state
        self._hint = hint

    @property
    def has_ended(self) -> bool:
        return self._state.outcome is not None

    def signal(self, name: str, value: object = None) -> None:
        """Sends this call a signal."""
        self._worker.signal(self.id, name, value)

    def send_message(self, name: str, value: object = None, *, idempotency_key: str | None = None) -> None:
        """Sends this call a message."""
        self._worker.send_message(self.id, name, value, idempotency_key=idempotency_key)

    def result(self) -> Out:
        """Lets virtual time pass until the call ends, and returns its result or raises its error."""
        self._worker._run(self._worker._engine.run_to_end(self._state))
        outcome = self._state.outcome
        assert outcome
        if "fail" in outcome:
            raise error_from_json(outcome["fail"])
        result: Out = from_json(outcome["done"], self._hint, f"the result of {self._state.function!r}")
        return result
