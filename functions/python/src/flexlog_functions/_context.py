"""What a function can do."""

import asyncio
import collections.abc
import contextvars
import typing
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from ._effects import Effect, idempotency_key, result_hint
from ._errors import Misuse
from ._json import check_text, from_json, to_json, to_json_exactly, to_json_for
from ._names import Function, In, Out, Table, check_callable, signal_target
from ._results import restore
from ._run import Operation, Promise, Run
from ._values import Duration, NewRecord, Page, Retry, milliseconds_of, seconds_of, time_of
from ._warnings import Warn

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    Arguments = TypeVarTuple("Arguments")

T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")

_AWAITABLES = (collections.abc.Awaitable, collections.abc.Coroutine, asyncio.Future)
_MAX_PAGE = 1000
_DEFAULT_TIMEOUT = seconds_of(Retry.timeout)


class Context:
    """A call's access to tables, other functions, time and the outside world.

    Each operation begins when its method is called, and is awaited for its result. Writes, sends, appends, calls
    and an effect's first attempt take place even if the function ends without awaiting them.
    """

    def __init__(self, run: Run, effect_counts: dict[int, int], is_shielded: bool = False) -> None:
        self._run = run
        self._effect_counts = effect_counts
        self._shield = {"shield": True} if is_shielded else {}

    @property
    def id(self) -> str:
        """The call's id."""
        return self._run.id

    @property
    def key(self) -> str:
        """The key that a keyed function runs for."""
        if self._run.key is None:
            raise Misuse(f"{self._run.function!r} has no key: declare it with `@app.keyed`")
        return self._run.key

    @property
    def traceparent(self) -> str | None:
        """The W3C trace context of the call, if it has one."""
        return self._run.traceparent

    def now(self) -> datetime:
        """The time of the last answer, in UTC. It is the same in a replay."""
        return time_of(self._run.now)

    def random(self) -> float:
        """A number from 0 up to 1, which is the same in a replay. It follows from the call's secret seed."""
        return (int.from_bytes(self._run.draw()[:8], "big") >> 11) / 2**53

    def uuid(self) -> uuid.UUID:
        """A UUID of version 4, which is the same in a replay. It follows from the call's secret seed."""
        return uuid.UUID(bytes=self._run.draw()[:16], version=4)

    def shielded(self) -> "Context":
        """A context whose operations a cancellation leaves alone. Use it to undo changes."""
        return Context(self._run, self._effect_counts, is_shielded=True)

    def read(self, table: Table[T], key: str) -> Operation[T | None]:
        """The key's value, or None. A call sees its own writes, and all that were made before it began."""

        def decode(value: Any) -> Any:
            return None if value is None else self._run.read(value, table._hints[0], _cell(table, key))

        return self._run.submit("read", _address(table, key), decode)

    def write(self, table: Table[T], key: str, value: T) -> Operation[None]:
        """Sets the key's value."""
        advice = "declare the table as `Table[TYPE](NAME)`"
        encoded = to_json_exactly(value, table._hints[0], _cell(table, key), advice, self._run.warn)
        return self._run.submit("write", _address(table, key) | {"value": encoded})

    def delete(self, table: Table[T], key: str) -> Operation[None]:
        """Removes the key."""
        return self._run.submit("delete", _address(table, key))

    def scan(
        self, table: Table[T], prefix: str = "", *, after: str | None = None, limit: int = 100
    ) -> Operation[Page[T]]:
        """At most `limit` (up to 1,000) entries whose keys begin with `prefix` and follow the key `after`."""
        if type(limit) is not int or not 1 <= limit <= _MAX_PAGE:
            message = f"invalid limit {limit!r}: expected 1 to {_MAX_PAGE}; `ctx.entries` reads all pages"
            if type(limit) is int and limit > _MAX_PAGE:
                return self._run.refuse("scan", message)
            raise ValueError(message)
        fields = {"table": table.name, "prefix": check_text(prefix, "the prefix"), "limit": limit}
        if after is not None:
            fields["after"] = check_text(after, "the key `after`")

        def decode(page: Any) -> Page[T]:
            entries = [
                (key, self._run.read(value, table._hints[0], _cell(table, key))) for key, value in page["entries"]
            ]
            return Page(entries, page["next"])

        return self._run.submit("scan", fields, decode)

    async def entries(self, table: Table[T], prefix: str = "", *, page: int = 100) -> AsyncIterator[tuple[str, T]]:
        """All entries whose keys begin with `prefix`, with one `scan` for each `page` of them."""
        after = None
        while True:
            found: Page[T] = await self.scan(table, prefix, after=after, limit=page)
            for entry in found.entries:
                yield entry
            after = found.next
            if after is None:
                return

    def sync(self) -> Operation[None]:
        """Afterwards reads see all writes that were made before this."""
        return self._run.submit("sync", {})

    def call(self, function: Function[In, Out], input: In, *, after: Duration | None = None) -> Operation[Out]:
        """Calls a function, at once or `after` a time, for its result."""
        fields = _call(function, input, after, self._run.warn) | self._shield
        subject = f"the result of {function.name!r}"

        def decode(value: Any) -> Any:
            result = self._run.read(value, function._hints[1], subject)
            function._check_result(result, value)
            return result

        return self._run.submit("call", fields, decode)

    def send(self, function: Function[In, Out], input: In, *, after: Duration | None = None) -> Operation[str]:
        """Starts a call that runs on its own, at once or `after` a time. The result is its id."""
        return self._run.submit("send", _call(function, input, after, self._run.warn), str)

    def cancel(self, call: str) -> Operation[None]:
        """Cancels the call with this id."""
        return self._run.submit("cancel", {"id": check_text(call, "the id of the call to cancel")})

    @overload
    def run(
        self,
        name: str,
        effect: "Callable[[Unpack[Arguments]], Awaitable[T]]",
        *arguments: "Unpack[Arguments]",
        retry: Retry | None = None,
        returns: type[T] | None = None,
    ) -> Operation[T]: ...

    @overload
    def run(
        self,
        name: str,
        effect: "Callable[[Unpack[Arguments]], T]",
        *arguments: "Unpack[Arguments]",
        retry: Retry | None = None,
        returns: type[T] | None = None,
    ) -> Operation[T]: ...

    def run(
        self,
        name: str,
        effect: "Callable[[Unpack[Arguments]], Any]",
        *arguments: "Unpack[Arguments]",
        retry: Retry | None = None,
        returns: Any = None,
    ) -> Operation[Any]:
        """Runs `effect(*arguments)`, which may do anything, and records its result.

        An async effect runs on the server's event loop, and any other in a thread. It is attempted until it succeeds,
        raises `Failed` or exhausts `retry`, and a crash can repeat it: see `current_attempt().idempotency_key`. The
        result is read back as the type `returns`, by default the effect's return annotation.
        """
        run = self._run
        run.check_caller()
        fields: dict[str, Any] = {"name": check_text(name, "the effect's name"), **self._shield}
        if not callable(effect):
            raise TypeError(f"the effect {name!r} is not callable: write `ctx.run(name, f, x)`, not `f(x)`")
        hint = returns or result_hint(effect)
        if hint is not Any and type(hint) is not type and typing.get_origin(hint) in _AWAITABLES:
            hint = (Any, *typing.get_args(hint))[-1]
        if retry:
            fields["retry"] = retry._to_json()
        if not run.is_over and not run.has_returned:
            fields["memo"] = run.memos.memo_of(effect, arguments)
            run.order.add(run.operations, name, fields["memo"])
        eager_effects = None if retry and retry.attempts else run.eager_effects
        if eager_effects is not None:
            fields["started"] = True
        position = run.operations
        subject = f"the result of the effect {name!r}"
        operation = run.submit("effect", fields, lambda value: restore(value, hint, subject, run.read, effect))
        was_sent = run.operations > position
        if was_sent:
            key = idempotency_key(run.id, name, self._effect_counts, run.salt)
            timeout = seconds_of(retry.timeout) if retry else _DEFAULT_TIMEOUT
            run.effects[position] = Effect(name, effect, arguments, hint, key, timeout, contextvars.copy_context())
            if eager_effects is not None and "started" in fields:
                eager_effects.append(position)
        return operation

    def sleep(self, duration: Duration) -> Operation[None]:
        """Waits, for months if need be. No process holds the call meanwhile."""
        return self._run.submit("sleep", {"seconds": seconds_of(duration), **self._shield})

    def sleep_until(self, time: datetime) -> Operation[None]:
        """Waits until a time, which must have a time zone."""
        return self._run.submit("sleep", {"until": milliseconds_of(time), **self._shield})

    @overload
    def promise(self, returns: type[T]) -> Promise[T]: ...

    @overload
    def promise(self, returns: Any = ...) -> Promise[Any]: ...

    def promise(self, returns: Any = Any) -> Promise[Any]:
        """A value that is supplied from outside, by the promise's `id`. One of another type raises `Failed`."""
        return typing.cast("Promise[Any]", self._wait_for("promise", {}, returns, "the promise's value"))

    @overload
    def signal(self, name: str, returns: type[T]) -> Operation[T]: ...

    @overload
    def signal(self, name: str, returns: Any = ...) -> Operation[Any]: ...

    def signal(self, name: str, returns: Any = Any) -> Operation[Any]:
        """The first value that this call is sent under the name, before or after. Another type raises `Failed`.

        Each wait for the name gets that value again, so a loop makes the call stuck: use `receive`.
        """
        return self._wait_for("signal", _name("signal", name), returns, f"the value of the signal {name!r}")

    def send_signal(self, call: str | Function[Any, Any], name: str, value: object = None) -> Operation[None]:
        """Signals the call with this id, or the oldest unfinished call of `function.key(KEY)`.

        It raises `Failed` if there is no such unfinished call, or the name already has another value.
        """
        encoded = to_json_for(value, Any, f"the value of the signal {name!r}", self._run.warn)
        return self._run.submit("notify", _name("signal", name) | {"value": encoded} | signal_target(call))

    @overload
    def receive(self, name: str, returns: type[T]) -> Operation[T]: ...

    @overload
    def receive(self, name: str, returns: Any = ...) -> Operation[Any]: ...

    def receive(self, name: str, returns: Any = Any) -> Operation[Any]:
        """Takes the oldest message that this call was sent under the name, or waits for one.

        A wait that is dropped or abandoned takes none. A message of another type is used up, and raises `Failed`.
        """
        return self._wait_for("receive", _name("message", name), returns, f"the message {name!r}")

    def send_message(self, call: str | Function[Any, Any], name: str, value: object = None) -> Operation[None]:
        """Queues a message for the call with this id, or the oldest unfinished call of `function.key(KEY)`.

        It raises `Failed` if there is no such unfinished call, or its queue is full.
        """
        encoded = to_json_for(value, Any, f"the message {name!r}", self._run.warn)
        return self._run.submit("post", _name("message", name) | {"value": encoded} | signal_target(call))

    def _wait_for(self, kind: str, fields: dict[str, Any], hint: Any, subject: str) -> Operation[Any]:
        run = self._run
        return run.submit(kind, fields | self._shield, lambda value: run.read_from_outside(value, hint, subject))

    def append(self, color: str, *records: str | bytes | NewRecord) -> Operation[None]:
        """Appends records to a color of the log, exactly once."""
        tagged = [record if isinstance(record, NewRecord) else NewRecord(record) for record in records]
        encoded = to_json([record._to_json() for record in tagged], "the list of records")
        from_json([record["tags"] for record in encoded], list[list[str]], "the list of the records' tags")
        return self._run.submit("append", {"color": check_text(color, "the color"), "records": encoded})

    @overload
    async def race(self, a: Awaitable[A], b: Awaitable[B], /) -> tuple[Literal[0], A] | tuple[Literal[1], B]: ...

    @overload
    async def race(
        self, a: Awaitable[A], b: Awaitable[B], c: Awaitable[C], /
    ) -> tuple[Literal[0], A] | tuple[Literal[1], B] | tuple[Literal[2], C]: ...

    @overload
    async def race(self, *racers: Awaitable[T]) -> tuple[int, T]: ...

    async def race(self, *racers: Awaitable[Any]) -> tuple[int, Any]:
        """The index and the result of the first to end, or its error. Among those that have ended, the first listed.

        The others are dropped; wrap one in `asyncio.shield` to keep it. A callee that has begun goes on.
        """
        self._run.check_caller()
        if not racers:
            raise ValueError("an empty race never ends: pass at least one operation")
        futures = [asyncio.ensure_future(racer) for racer in racers]
        try:
            if not any(future.done() for future in futures):
                await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            index = next(index for index, future in enumerate(futures) if future.done())
            return index, futures[index].result()
        finally:
            for future in futures:
                future.cancel()


def _name(what: str, name: str) -> dict[str, Any]:
    return {"name": check_text(name, f"the {what}'s name")}


def _address(table: Table[Any], key: str) -> dict[str, Any]:
    return {"table": table.name, "key": check_text(key, f"a key of the table {table.name!r}")}


def _cell(table: Table[Any], key: str) -> str:
    return f"the value of {key!r:.100} in the table {table.name!r}"


def _call(function: Function[Any, Any], input: object, after: Duration | None, warn: Warn) -> dict[str, Any]:
    check_callable(function)
    fields = {"function": function.name, "input": function._encode_input(input, warn)}
    if function._key is not None:
        fields["key"] = function._key
    if after is not None:
        fields["after"] = seconds_of(after)
    return fields
