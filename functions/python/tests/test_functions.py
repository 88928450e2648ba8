"""The API of functions, run by the in-memory worker, which also replays each step."""

import asyncio
import gc
import itertools
import logging
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any, TypeVar

import pytest

from flexlog_functions import (
    App,
    Cancelled,
    Context,
    Deadlock,
    Failed,
    Function,
    NewRecord,
    Page,
    Record,
    Retry,
    RetryAfter,
    Stuck,
    Table,
    current_attempt,
)
from flexlog_functions.testing import Call, Nondeterminism, Worker

if TYPE_CHECKING:
    from pathlib import Path

T = TypeVar("T")
NUMBERS = Table[int]("numbers")
DAY = timedelta(days=1)


@dataclass
class Item:
    name: str
    price: float = 1.5


def start(code: Callable[[Context], Awaitable[T]], app: App | None = None) -> tuple[Worker, Call[T]]:
    app = app or App()
    function = app.function()(code)
    worker = Worker(app)
    return worker, worker.start(function, None)


def run(code: Callable[[Context], Awaitable[T]], app: App | None = None) -> T:
    return start(code, app)[1].result()


def test_tables_are_read_written_and_scanned_with_their_types() -> None:
    items = Table[Item]("items")

    async def main(ctx: Context) -> list[str]:
        assert await ctx.read(items, "a1") is None
        await asyncio.gather(*(ctx.write(items, key, Item(key)) for key in ["a3", "b", "a1", "aé", "a2"]))
        await ctx.delete(items, "a2")
        await ctx.sync()
        assert await ctx.read(items, "b") == Item("b")
        assert await ctx.scan(items, "a", after="a1", limit=1) == Page([("a3", Item("a3"))], "a3")
        return [item.name async for _, item in ctx.entries(items, "a", page=2)]

    worker, call = start(main)
    assert call.result() == ["a1", "a3", "aé"]
    assert list(worker.table(items)) == ["a1", "a3", "aé", "b"]


def test_keyed_calls_run_one_at_a_time_and_a_cycle_fails() -> None:
    app = App()

    @app.keyed("account.add")
    async def add(ctx: Context, amount: int) -> int:
        total = (await ctx.read(NUMBERS, ctx.key) or 0) + amount
        await ctx.sleep(1)
        await ctx.write(NUMBERS, ctx.key, total)
        return total

    @app.keyed("account.twice")
    async def twice(ctx: Context) -> int:
        return await ctx.call(add.key(ctx.key), 2)

    async def main(ctx: Context) -> list[int]:
        with pytest.raises(Deadlock):
            await ctx.call(twice.key("ann"), None)
        await ctx.send(add.key("ann"), 100, after=DAY)
        return await asyncio.gather(*(ctx.call(add.key(key), 1) for key in ["ann", "ann", "bob", "ann"]))

    worker, call = start(main, app)
    assert call.result() == [1, 2, 1, 3]
    assert worker.table(NUMBERS) == {"ann": 3, "bob": 1}
    worker.advance(DAY)
    assert worker.table(NUMBERS) == {"ann": 103, "bob": 1}


def test_a_wrong_input_fails_and_a_later_app_stands_in_for_a_callee() -> None:
    app, stand_in = App(), App()

    @app.function()
    async def price(ctx: Context, item: Item) -> float:
        return item.price

    @stand_in.function("price")
    async def free(ctx: Context) -> float:
        return 0

    with pytest.raises(Failed, match=r"the input of 'price' at \['name'\] is 5, but must be of the type str"):
        Worker(app).call(Function[Any, float]("price"), {"name": 5})
    assert Worker(app).call(price, Item("tea")) == 1.5
    assert Worker(app, stand_in).call(price, Item("tea")) == 0


def test_an_effect_is_retried_with_one_key_and_its_pauses() -> None:
    attempts = []

    def flaky(name: str) -> Item:
        attempt = current_attempt()
        attempts.append((attempt.idempotency_key, attempt.number))
        assert threading.current_thread() is not threading.main_thread()
        if attempt.number == 3:
            raise RetryAfter("busy", timedelta(hours=1))
        if attempt.number < 4:
            raise OSError("down")
        return Item(name)

    async def main(ctx: Context) -> float:
        began = ctx.now()
        assert await ctx.run("mail", flaky, "tea", retry=Retry(first=1, factor=10)) == Item("tea")
        return (ctx.now() - began).total_seconds()

    _, call = start(main)
    assert call.result() == 1 + 10 + 3600
    assert attempts == [(f"{call.id}-ec90e52e-0", number) for number in (1, 2, 3, 4)]


def test_effects_fail_for_good() -> None:
    attempts = itertools.count(1)

    async def declined() -> None:
        raise Failed(f"declined {next(attempts)}")

    async def broken() -> None:
        raise OSError(f"down {next(attempts)}")

    async def main(ctx: Context) -> list[str]:
        failures = await asyncio.gather(
            ctx.run("a", declined),
            ctx.run("b", broken, retry=Retry(attempts=3)),
            return_exceptions=True,
        )
        with pytest.raises(Failed, match=r"took more than 0\.01 s"):
            await ctx.run("c", asyncio.Event().wait, retry=Retry(attempts=1, timeout=0.01))
        return [repr(failure) for failure in failures]

    assert run(main) == ["Failed('declined 1')", "Failed('OSError: down 4')"]


def test_effects_of_every_shape_return_their_types() -> None:
    async def make(name: str) -> "Item":
        await asyncio.sleep(0.001)
        return Item(name)

    async def main(ctx: Context) -> list[Item]:
        return [await ctx.run("a", make, "a"), await ctx.run("b", lambda: make("b"), returns=Item)]

    assert run(main) == [Item("a"), Item("b")]


@pytest.mark.skipif(sys.version_info < (3, 14), reason="older versions evaluate annotations at once")
def test_an_effect_may_name_a_class_that_only_type_checkers_import() -> None:
    def make(_: Path | None) -> Item:
        return Item("a")

    async def main(ctx: Context) -> Item:
        return await ctx.run("make", make, None)

    assert run(main) == Item("a")


def test_time_and_randomness_are_the_same_in_replays() -> None:
    async def main(ctx: Context) -> tuple[datetime, float, float, str]:
        drawn = ctx.random(), ctx.random(), str(ctx.uuid())
        await ctx.sleep(DAY)
        await ctx.sleep_until(ctx.now().replace(hour=9))
        return ctx.now(), *drawn

    # Calls in progress depend on these very numbers.
    assert run(main) == (
        datetime(2030, 1, 2, 9, tzinfo=timezone.utc),
        0.025042685664826148,
        0.3862048856894683,
        "f5687a56-d20d-4b5b-88b4-7636ca27d2c6",
    )


async def approval(ctx: Context) -> str:
    answer = ctx.promise(bool)
    for day in range(3):
        match await ctx.race(asyncio.shield(answer), ctx.sleep(DAY)):
            case (0, approved):
                return f"{approved} on day {day}"
    return "expired"


def test_a_promise_races_with_sleeps() -> None:
    assert run(approval) == "expired"
    worker, call = start(approval)
    worker.advance(DAY * 1.5)
    assert worker.promises == [f"{call.id}-0"]
    worker.resolve(worker.promises[0], True)
    assert call.result() == "True on day 1"


def test_a_promise_fails_when_it_is_rejected_or_of_another_type() -> None:
    worker, call = start(approval)
    worker.reject(worker.promises[0], "no")
    with pytest.raises(Failed, match=r"^no$"):
        call.result()
    worker, call = start(approval)
    worker.resolve(worker.promises[0], "yes")
    with pytest.raises(Failed, match="the promise's value is 'yes', but must be of the type bool"):
        call.result()


def test_a_race_drops_the_operations_of_a_losing_coroutine() -> None:
    async def slow(ctx: Context) -> None:
        await ctx.sleep(10)
        await ctx.write(NUMBERS, "late", 1)

    async def main(ctx: Context) -> int:
        index, _ = await ctx.race(slow(ctx), ctx.promise(int), ctx.sleep(1))
        await ctx.sleep(DAY)
        return index

    worker, call = start(main)
    worker.advance(20)
    assert worker.promises == []
    assert call.result() == 2
    assert worker.table(NUMBERS) == {}


def test_a_cancellation_reaches_callees_and_spares_what_is_shielded() -> None:
    app = App()

    @app.function()
    async def child(ctx: Context) -> None:
        try:
            await ctx.promise()
        except Cancelled:
            await ctx.shielded().sleep(DAY)
            await ctx.write(NUMBERS, "undone", 1)
            raise

    async def main(ctx: Context) -> None:
        try:
            await ctx.call(child, None)
        except Cancelled:
            await ctx.sleep(1)
            await ctx.write(NUMBERS, "seen", await ctx.read(NUMBERS, "undone") or 0)
            raise

    worker, call = start(main, app)
    worker.cancel(call.id)
    worker.cancel(call.id)
    with pytest.raises(Cancelled):
        call.result()
    assert worker.table(NUMBERS) == {"undone": 1, "seen": 1}


def test_a_cancellation_that_nothing_awaits_hits_the_next_operation() -> None:
    async def fail(ctx: Context) -> None:
        raise Failed("first")

    async def main(ctx: Context) -> None:
        with pytest.raises(Failed):
            await asyncio.gather(fail(ctx), ctx.promise())
        await ctx.shielded().sleep(DAY)
        await ctx.sleep(1)

    worker, call = start(main)
    worker.cancel(call.id)
    with pytest.raises(Cancelled):
        call.result()


@pytest.mark.skipif(sys.version_info < (3, 11), reason="TaskGroup is new in Python 3.11")
def test_a_task_group_cancels_its_tasks_in_the_same_order_in_every_replay() -> None:
    async def member(ctx: Context, index: int) -> None:
        try:
            await ctx.sleep(1 if index == 7 else DAY)
            raise Failed("seven")
        finally:
            await ctx.write(NUMBERS, str(index), index)

    async def main(ctx: Context) -> None:
        if sys.version_info >= (3, 11):
            async with asyncio.TaskGroup() as group:
                for index in range(20):
                    group.create_task(member(ctx, index))

    worker, call = start(main)
    with pytest.raises(Failed, match=r"^seven$"):
        call.result()
    assert len(worker.table(NUMBERS)) == 20


def test_queues_semaphores_and_sets_of_tasks_work() -> None:
    async def main(ctx: Context) -> list[int]:
        slots = asyncio.Semaphore(2)
        queue: asyncio.Queue[int] = asyncio.Queue()

        async def work(seconds: int) -> int:
            async with slots:
                await ctx.sleep(seconds)
            queue.put_nowait(seconds)
            return seconds

        done, _ = await asyncio.wait([asyncio.create_task(work(seconds)) for seconds in (5, 1, 2, 9, 3)])
        for task in done:
            await ctx.write(NUMBERS, "last", task.result())
        return [await queue.get() for _ in done]

    assert run(main) == [1, 2, 5, 3, 9]


def test_the_timers_of_asyncio_are_sleeps_of_the_call() -> None:
    async def main(ctx: Context) -> list[float]:
        began = ctx.now()
        assert await asyncio.sleep(3600, "slept") == "slept"
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(ctx.promise(), 60)
        await asyncio.wait_for(ctx.sleep(0.25), 86_400)
        done, _ = await asyncio.wait([ctx.sleep(1), ctx.sleep(DAY)], timeout=2)
        return [len(done), (ctx.now() - began).total_seconds()]

    worker, call = start(main)
    worker.advance(3660)
    assert worker.promises == []
    assert call.result() == [1, 3662.25]


@pytest.mark.skipif(sys.version_info < (3, 11), reason="timeout is new in Python 3.11")
def test_a_cancellation_ends_a_sleep_of_asyncio_once_and_spares_its_timeout() -> None:
    async def main(ctx: Context) -> float:
        began = ctx.now()
        if sys.version_info >= (3, 11):
            with pytest.raises(TimeoutError):  # noqa: PT012
                async with asyncio.timeout(60):
                    with pytest.raises(Cancelled):
                        await asyncio.sleep(30)
                    await ctx.promise()
        return (ctx.now() - began).total_seconds()

    worker, call = start(main)
    worker.cancel(call.id)
    assert call.result() == 60


def test_a_set_of_shielded_operations_has_the_same_order_in_every_replay() -> None:
    async def main(ctx: Context) -> int:
        done, _ = await asyncio.wait([asyncio.shield(ctx.run("same", int, str(index))) for index in range(8)])
        await ctx.write(Table[list[int]]("orders"), "k", [each.result() for each in done])
        return len(done)

    assert run(main) == 8


def test_discarded_replays_send_and_log_nothing(caplog: pytest.LogCaptureFixture) -> None:
    cleaned: list[int] = []

    async def numbers(ctx: Context) -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            await ctx.write(NUMBERS, "generator", 1)

    async def stubborn(ctx: Context) -> None:
        while True:
            try:
                await ctx.promise()
            except asyncio.CancelledError:
                continue

    async def main(ctx: Context) -> None:
        background = asyncio.create_task(stubborn(ctx))
        async for _ in numbers(ctx):
            break
        try:
            await ctx.sleep(DAY)
        except Exception:
            await ctx.write(NUMBERS, "except", 1)
        finally:
            await ctx.run("clean", cleaned.append, 1)
        assert not background.done()

    with caplog.at_level(logging.DEBUG, "flexlog_functions"):
        worker, call = start(main)
        assert cleaned == []
        call.result()
        gc.collect()
    assert cleaned == [1]
    assert worker.table(NUMBERS) == {}
    assert caplog.records == []


def test_appended_records_are_the_input_of_a_consumer() -> None:
    app = App()

    @app.function()
    async def sizes(ctx: Context, records: list[Record]) -> list[int]:
        return [len(record.data) for record in records]

    async def main(ctx: Context) -> None:
        await ctx.append("events", "é", NewRecord(b"\xff\0\1", ["binary"]))

    worker, _ = start(main, app)
    records = worker.records("events")
    assert [(record.data, record.tags) for record in records] == [("é".encode(), []), (b"\xff\0\1", ["binary"])]
    assert worker.call(sizes, records) == [2, 3]
    with pytest.raises(Stuck, match="has 1048576 bytes, too many for an input"):
        worker.call(sizes, [Record("events", "1.2", [], omitted=2**20)])


def write_too_much(ctx: Context, size: int = 2**20) -> Awaitable[None]:
    return ctx.write(Table[str]("texts"), "large", "x" * size)


async def save(ctx: Context) -> None:
    await write_too_much(ctx)


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize(
    "begin",
    [
        write_too_much,
        lambda ctx: write_too_much(ctx, 9 * 2**20),
        lambda ctx: asyncio.create_task(save(ctx)),
        lambda ctx: asyncio.gather(write_too_much(ctx), ctx.sync()),
        lambda ctx: asyncio.gather(save(ctx)),
        lambda ctx: write_too_much(ctx).cancel(),  # type: ignore[attr-defined]
        lambda ctx: ctx.send_message("0" * 32, "m"),
    ],
)
def test_a_refused_change_that_nothing_awaits_stops_the_call(begin: Callable[[Context], Any], goes_on: bool) -> None:
    async def main(ctx: Context) -> None:
        begin(ctx)
        if goes_on:
            await ctx.sleep(1)

    with pytest.raises(Stuck, match=r"never awaited its '(write|post)', which was refused"):
        run(main)


def test_a_refused_change_may_be_handled_later() -> None:
    async def main(ctx: Context) -> list[bool]:
        begun = [write_too_much(ctx), asyncio.create_task(save(ctx))]
        await ctx.sleep(1)
        return [isinstance(each, Failed) for each in await asyncio.gather(*begun, return_exceptions=True)]

    assert run(main) == [True, True]


def test_an_error_cannot_forge_a_line_of_the_log(caplog: pytest.LogCaptureFixture) -> None:
    async def main(_: Context) -> None:
        raise ValueError("a\nforged\x1b[2J\u202e")

    with pytest.raises(Stuck):
        run(main)
    assert "ValueError: a\\nforged\\x1b[2J\\u202e" in caplog.text
    assert not {"\x1b", "\u202e"} & set(caplog.text)


def test_the_worker_also_runs_inside_an_async_test() -> None:
    async def test() -> str:
        return run(approval)

    assert asyncio.run(test()) == "expired"


async def swallow(awaitable: Awaitable[Any]) -> None:
    await asyncio.gather(awaitable, return_exceptions=True)


async def spin() -> None:
    while True:  # noqa: ASYNC110
        await asyncio.sleep(0)


async def read_socket() -> None:
    with socket.socket() as unconnected:
        await asyncio.get_running_loop().sock_recv(unconnected, 1)


async def divide(_: Context) -> float:
    return 1 / 0


async def leave(_: Context) -> None:
    sys.exit(1)


async def forget_task(ctx: Context) -> None:
    task = asyncio.create_task(divide(ctx))
    await ctx.sleep(1)
    assert task.done()


async def flood(ctx: Context) -> None:
    while True:
        ctx.write(NUMBERS, "k", 1)


BUGS: list[tuple[Callable[[Context], Awaitable[Any]], str]] = [
    (divide, r"ZeroDivisionError: division by zero \(in divide, .*test_functions.py:\d+\)"),
    (forget_task, "ZeroDivisionError"),
    (leave, "SystemExit"),
    (lambda ctx: asyncio.wait_for(ctx.promise(), 1), "TimeoutError"),
    (lambda _: swallow(read_socket()), r"move them into `ctx.run`"),
    (flood, "more than 64 MiB of operations"),
    (lambda _: read_socket(), r"move them into `ctx.run`"),
    (lambda _: asyncio.to_thread(print), r"move them into `ctx.run`"),
    (lambda _: asyncio.Event().wait(), "waits, but for no operation"),
    (lambda _: spin(), "spins without waiting"),
    (lambda ctx: ctx.run("nested", ctx.sync), "is used in an effect"),
    (lambda ctx: ctx.run("set", lambda: {1}), r"the result of the effect 'set' is used.*type set.*sorted\(\)"),
    (lambda ctx: ctx.run("never", lambda: next(iter([]))), "has failed 100 times.*StopIteration"),
    (lambda ctx: ctx.write(Table("t"), "k", (1, 2)), r"would read back as \[1, 2\]: declare the table"),
    (lambda ctx: ctx.write(Table[Any]("t"), "k", float("nan")), "is nan"),
    (lambda ctx: ctx.sleep(float("inf")), "invalid duration"),
    (lambda ctx: ctx.sleep_until(datetime(2031, 1, 1)), "has no time zone"),
    (lambda ctx: ctx.scan(NUMBERS, limit=0), "invalid limit"),
    (lambda ctx: ctx.read(NUMBERS, ctx.key), "has no key"),
    (lambda ctx: ctx.append("color", NewRecord("text", "tag")), r"write \['tag'\]"),
    (lambda ctx: ctx.call(Function("absent"), None), "no app of this test has a function 'absent'"),
    (lambda ctx: ctx.promise(), "does not end, but waits for a promise"),
]


@pytest.mark.parametrize(("bug", "advice"), BUGS)
def test_a_bug_makes_the_call_stuck_with_advice(
    bug: Callable[[Context], Awaitable[Any]], advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(ctx: Context) -> Any:
        return await bug(ctx)

    monkeypatch.setattr("flexlog_functions._loop.MAX_CALLBACKS", 1000)
    monkeypatch.setattr("flexlog_functions._run.MAX_TURN_LENGTH", 10_000)
    with pytest.raises(Stuck, match=advice):
        run(main)


def test_nondeterminism_is_found_in_operations_and_in_the_result() -> None:
    async def writes_the_clock(ctx: Context) -> None:
        await ctx.write(NUMBERS, "time", time.monotonic_ns())

    async def returns_the_clock(ctx: Context) -> int:
        return time.monotonic_ns()

    with pytest.raises(Nondeterminism, match=r'first sent \{"write"'):
        run(writes_the_clock)
    with pytest.raises(Nondeterminism, match=r'first sent \{"end"'):
        run(returns_the_clock)


REFUSED: list[tuple[Callable[[Context], Awaitable[Any]], str]] = [
    (lambda ctx: ctx.write(Table[str]("t"), "k" * 500, "x" * 1_044_000), "more than 1044480"),
    (lambda ctx: ctx.write(Table[str]("t"), "k", "x" * 9_000_000), "more than 8 MiB"),
    (lambda ctx: ctx.send(Function("keyed"), "x" * 2_000_000), "more than 1044480"),
    (lambda ctx: ctx.send(Function("keyed"), None), "none was given"),
    (lambda ctx: ctx.call(Function("keyed"), None), "none was given"),
    (lambda ctx: ctx.append("c", "x" * 2**20, b"x"), "2 records with 1048577 bytes"),
    (lambda ctx: ctx.append("c", NewRecord("x", list("12345678"))), "at most 7 tags"),
    (lambda ctx: ctx.scan(NUMBERS, limit=2000), "invalid limit"),
]


@pytest.mark.parametrize(("operate", "reason"), REFUSED)
def test_a_refused_operation_fails_or_is_reported(operate: Callable[[Context], Awaitable[Any]], reason: str) -> None:
    app = App()

    @app.keyed()
    async def keyed(_: Context) -> None: ...

    @app.function()
    async def main(ctx: Context, awaits: bool) -> None:
        operation = operate(ctx)
        if awaits:
            await operation

    with pytest.raises(Failed, match=reason):
        Worker(app).call(main, True)
    # A change stops the call, and another operation is a warning.
    with pytest.raises((Stuck, RuntimeWarning), match=f"never awaited.*{reason}"):
        Worker(app).call(main, False)


def test_a_result_beyond_the_size_of_a_message_is_a_failure() -> None:
    async def returns(_: Context) -> str:
        return "x" * 9_000_000

    async def runs(ctx: Context) -> str:
        return await ctx.run("e", lambda: "x" * 9_000_000)

    for main in (returns, runs):
        with pytest.raises(Failed, match="more than 8 MiB"):
            run(main)
