"""Cancellations, signals and the end of a function, among asyncio's tasks."""

import asyncio
import contextlib
import contextvars
import sys
from asyncio import as_completed
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import wire
from flexlog_functions import App, Cancelled, Context, Failed, Refused, current_attempt
from flexlog_functions._loop import check_asyncio
from flexlog_functions._run import Run
from flexlog_functions.testing import Worker
from test_functions import run, start

Code = Callable[[Context], Awaitable[Any]]


def test_as_completed_starts_coroutines_in_their_order() -> None:
    async def main(ctx: Context) -> list[int]:
        async def one(customer: int) -> int:
            return await ctx.run("fetch", int, customer)

        return [await each for each in as_completed(map(one, range(20)))]

    assert run(main) == list(range(20))


def test_a_set_of_coroutines_is_a_warning() -> None:
    async def main(ctx: Context) -> int:
        return sum([await each for each in asyncio.as_completed({asyncio.sleep(1, count) for count in (1, 2)})])

    worker, call = start(main)
    assert call.result() == 3
    assert "pass a list" in worker.warnings[0]


def test_an_asyncio_that_ignores_the_replacements_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(asyncio.tasks, "set")
    with pytest.raises(ImportError, match="cannot replay calls"):
        check_asyncio()


def test_other_loops_keep_their_behavior() -> None:
    async def echo(number: int) -> int:
        return number

    async def main() -> set[int]:
        check_asyncio()
        gathered = asyncio.gather(echo(0))
        assert hash(gathered) == object.__hash__(gathered)
        return {*await gathered, *[await each for each in as_completed({echo(1), echo(2)})]}

    assert asyncio.run(main()) == {0, 1, 2}


async def waits(ctx: Context) -> None:
    await ctx.promise()


async def cleans_up(ctx: Context) -> None:
    try:
        await ctx.promise()
    finally:
        await ctx.run("clean", int)


async def carries_on(ctx: Context) -> None:
    while True:
        with contextlib.suppress(Cancelled):
            await ctx.promise()


@pytest.mark.parametrize("reaps", [False, True])
@pytest.mark.parametrize("loser", [Context.promise, waits, cleans_up, carries_on])
def test_the_loser_of_a_race_does_not_swallow_a_cancellation(loser: Code, reaps: bool) -> None:
    async def main(ctx: Context) -> str:
        lost = asyncio.ensure_future(loser(ctx))
        await asyncio.wait([lost, ctx.sync()], return_when=asyncio.FIRST_COMPLETED)
        await ctx.shielded().signal("packed")
        if reaps:
            lost.cancel()
            await asyncio.gather(lost, return_exceptions=True)
        try:
            return await ctx.run("ship", str, "shipped")
        except Cancelled:
            return await ctx.run("unpack", str, "unpacked")

    worker, call = start(main)
    worker.cancel(call.id)
    call.signal("packed")
    assert call.result() == "unpacked"


async def handles(ctx: Context) -> None:
    with contextlib.suppress(Cancelled):
        await ctx.promise()


async def in_group(ctx: Context) -> None:
    if sys.version_info >= (3, 11):
        async with asyncio.TaskGroup() as group:
            for member in waits, cleans_up:
                group.create_task(member(ctx))
    await ctx.promise()


@pytest.mark.parametrize(
    "wait",
    [
        in_group,
        lambda ctx: asyncio.create_task(handles(ctx)),
        lambda ctx: asyncio.gather(waits(ctx), cleans_up(ctx)),
        lambda ctx: asyncio.gather(waits(ctx), ctx.shielded().sync(), cleans_up(ctx), return_exceptions=True),
        lambda ctx: asyncio.wait_for(cleans_up(ctx), 60),
        lambda ctx: asyncio.shield(waits(ctx)),
        lambda ctx: ctx.race(waits(ctx), ctx.promise()),
        lambda ctx: next(iter(as_completed([waits(ctx)]))),
    ],
)
def test_operations_work_once_the_cancellation_has_arrived(wait: Code) -> None:
    async def main(ctx: Context) -> str:
        async def undo() -> str:
            return await ctx.run("undo", str, "undone")

        with contextlib.suppress(Exception):
            await wait(ctx)
        return await asyncio.create_task(undo())

    worker, call = start(main)
    worker.cancel(call.id)
    assert call.result() == "undone"


def test_open_effects_get_one_attempt_at_the_end() -> None:
    attempts = []

    def failing(name: str) -> None:
        attempts.append((name, current_attempt().number))
        raise OSError("down")

    async def main(ctx: Context) -> None:
        ctx.shielded().run("early", failing, "early")
        await ctx.sync()
        ctx.run("late", failing, "late")
        raise Failed("its own")

    with pytest.warns(RuntimeWarning, match="never awaited"), pytest.raises(Failed, match="its own"):
        run(main)
    assert attempts == [("early", 1), ("late", 1)]


def test_effects_see_the_context_of_their_caller() -> None:
    tenant: contextvars.ContextVar[str] = contextvars.ContextVar("tenant")

    async def on_loop() -> str:
        return tenant.get()

    async def main(ctx: Context) -> list[str]:
        tenant.set("acme")
        effects = [ctx.run("a", on_loop), ctx.run("b", lambda: tenant.get())]
        tenant.set("other")
        return await asyncio.gather(*effects)

    assert run(main) == ["acme", "acme"]


def test_every_wait_gets_the_first_value_of_a_signal() -> None:
    app = App()

    @app.keyed()
    async def order(ctx: Context) -> list[Any]:
        await ctx.race(ctx.signal("approval"), ctx.signal("go"))
        return [await ctx.signal("approval", bool), await ctx.signal("approval"), await ctx.signal("early", int)]

    @app.function()
    async def approve(ctx: Context, key: str) -> None:
        await ctx.send_signal(order.key(key), "approval", True)

    worker = Worker(app)
    call = worker.start(order.key("17"), None)
    assert worker.signal(order.key("17"), "early", 1) == call.id
    with pytest.raises(Refused, match="another value"):
        call.signal("early", 2)
    call.signal("go")
    worker.call(approve, "17")
    assert call.result() == [True, True, 1]
    [warning] = worker.warnings
    assert "waits again for the signal 'approval'" in warning
    with pytest.raises(Failed, match="no unfinished call"):
        worker.call(approve, "17")


@pytest.mark.parametrize("is_bounded", [False, True])
@pytest.mark.parametrize("channel", ["event", "queue", "lock", "semaphore", "space", "join"])
def test_a_message_passes_a_cancellation_on_and_a_lock_does_not(channel: str, is_bounded: bool) -> None:
    async def main(ctx: Context) -> str:
        event, lock, queue = asyncio.Event(), asyncio.Lock(), asyncio.Queue[int]()
        semaphore, work = asyncio.Semaphore(), asyncio.Queue[int](1)
        work.put_nowait(1)

        async def watch() -> None:
            async with lock, semaphore:
                await handles(ctx)
            event.set()
            queue.put_nowait(1)
            work.get_nowait()
            work.task_done()

        watcher = asyncio.create_task(watch())
        await ctx.sync()
        waits: dict[str, Any] = {"event": event.wait, "queue": queue.get, "lock": lock.acquire}
        waits |= {"semaphore": semaphore.acquire, "space": lambda: work.put(2), "join": work.join}
        await asyncio.wait_for(waits[channel](), 60 if is_bounded else None)
        assert watcher.done()
        with contextlib.suppress(Cancelled):
            return await ctx.run("next", str, "ran")
        return "cancelled"

    worker, call = start(main)
    worker.cancel(call.id)
    assert call.result() == ("ran" if channel in ("event", "queue") else "cancelled")


def test_a_call_finishes_whose_cancellation_an_earlier_sdk_has_lost() -> None:
    async def main(ctx: Context) -> str:
        await asyncio.wait([asyncio.create_task(cleans_up(ctx)), ctx.sync()], return_when=asyncio.FIRST_COMPLETED)
        await ctx.shielded().promise()
        return await ctx.run("ship", str)

    lines: list[str] = []
    replay = Run(wire.start("f")["start"], lines.append, main)
    replay.start(main(Context(replay, {})), False)
    cancelled = wire.answer(1, fail={"kind": "cancelled", "message": ""}, cancellation=True)
    for message in wire.answer(0), cancelled, wire.answer(3, 0), wire.answer(2), wire.answer(4, "shipped"):
        replay.answer(message["answer"])
    assert lines.count('{"unaware":{}}') == 1
    assert lines[-1] == '{"end":{"done":"shipped"}}'


@pytest.mark.parametrize("channel", ["event", "is_set", "queue", "future", "earlier event", "earlier item", "unread"])
def test_a_message_that_is_read_later_passes_a_cancellation_on(channel: str) -> None:
    async def main(ctx: Context) -> str:
        event, queue, future = asyncio.Event(), asyncio.Queue[str](), asyncio.get_running_loop().create_future()
        if channel.startswith("earlier"):
            event.set()
            queue.put_nowait("work")

        async def watch() -> None:
            await handles(ctx)
            event.set()
            await queue.put("stop")
            future.set_result(None)

        watcher = asyncio.create_task(watch())
        await ctx.shielded().signal("packed")
        assert watcher.done()
        if channel.endswith("event"):
            await event.wait()
        elif channel == "is_set":
            assert event.is_set()
        elif channel != "unread":
            await (future if channel == "future" else queue.get())
        with contextlib.suppress(Cancelled):
            return await ctx.run("undo", str, "ran")
        return "cancelled"

    worker, call = start(main)
    worker.cancel(call.id)
    call.signal("packed")
    assert call.result() == ("cancelled" if channel.startswith(("earlier", "unread")) else "ran")


@pytest.mark.parametrize("name", ["", "é" * 129])
def test_an_invalid_signal_name_fails_the_operation(name: str) -> None:
    async def main(ctx: Context) -> None:
        for operation in (
            ctx.signal(name),
            ctx.send_signal(ctx.id, name),
            ctx.receive(name),
            ctx.send_message(ctx.id, name),
        ):
            with pytest.raises(Failed, match="1 to 256 bytes"):
                await operation

    run(main)
