"""A function takes each message once, in order."""

import asyncio
import contextlib
from typing import Any

import pytest

from flexlog_functions import App, Cancelled, Context, Failed, Refused
from flexlog_functions.testing import Nondeterminism, Worker
from test_functions import start

app = App()


@app.keyed()
async def chat(ctx: Context) -> list[str]:
    await ctx.signal("open")
    replies = []
    while (text := await ctx.receive("say", str)) != "bye":
        replies.append(await ctx.run("reply", str.upper, text))
    return replies


@app.function()
async def say(ctx: Context, texts: list[str]) -> None:
    await asyncio.gather(*(ctx.send_message(chat.key("room"), "say", text) for text in texts))


def test_each_message_is_taken_once_and_in_order() -> None:
    worker = Worker(app, strict=True)
    call = worker.start(chat.key("room"), None)
    assert worker.send_message(chat.key("room"), "say", "a") == call.id
    call.send_message("say", "a")
    call.signal("open")
    call.send_message("other", "x")
    worker.call(say, ["b", "c", "bye"])
    assert call.result() == ["A", "A", "B", "C"]
    with pytest.raises(Failed, match="no unfinished call"):
        worker.call(say, ["late"])
    with pytest.raises(Refused, match="has ended"):
        call.send_message("say", "late")


def test_an_idempotency_key_makes_one_message_and_a_full_queue_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flexlog_functions.testing._engine._MAX_MESSAGES", 2)
    call = Worker(app).start(chat.key("room"), None)
    for text in "a", "a", "bye":
        call.send_message("say", text, idempotency_key=text)
    with pytest.raises(Refused, match="has another message"):
        call.send_message("say", "b", idempotency_key="a")
    with pytest.raises(Refused, match="too many unread") as refusal:
        call.send_message("say", "b")
    assert refusal.value.status == 429
    call.signal("open")
    assert call.result() == ["A"]
    call.send_message("say", "bye", idempotency_key="bye")


def test_a_wait_that_loses_or_is_cancelled_takes_no_message() -> None:
    async def main(ctx: Context) -> list[Any]:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(ctx.receive("a"), 1)
        with contextlib.suppress(Cancelled):
            await ctx.receive("a")
        await ctx.signal("go")
        return [await ctx.race(ctx.signal("stop"), ctx.receive("a"), ctx.receive("b")) for _ in range(4)]

    worker, call = start(main)
    worker.advance(2)
    worker.cancel(call.id)
    for name, value in ("b", 1), ("a", 2), ("b", 3):
        call.send_message(name, value)
    call.signal("stop")
    call.signal("go")
    assert call.result() == [[2, 1], [1, 2], [2, 3], [0, None]]
    assert worker.warnings == []


def test_the_loser_of_a_wait_takes_no_message_until_it_is_awaited_again() -> None:
    async def main(ctx: Context) -> list[int]:
        abandoned, kept = ctx.receive("a", int), ctx.receive("b", int)
        await asyncio.wait([abandoned, kept], timeout=1)
        await ctx.signal("go")
        return [await ctx.receive("a", int), await kept]

    worker, call = start(main)
    worker.advance(2)
    call.send_message("a", 1)
    call.send_message("b", 2)
    call.signal("go")
    assert call.result() == [1, 2]
    assert worker.warnings == []


def test_unread_messages_for_a_key_pass_to_its_next_call() -> None:
    own = App()

    @own.keyed()
    async def turn(ctx: Context) -> int:
        number = await ctx.receive("n", int)
        ctx.receive("n", int)
        await ctx.signal("end")
        return number

    worker = Worker(own)
    first = worker.start(turn.key("k"), None)
    for number in 1, 2, 3:
        worker.send_message(turn.key("k"), "n", number)
    first.send_message("other", 0, idempotency_key="x")
    first.signal("end")
    second = worker.start(turn.key("k"), None)
    second.signal("end")
    assert (first.result(), second.result()) == (1, 2)
    with pytest.raises(Refused, match="has ended"):
        first.send_message("other", 0, idempotency_key="x")


def test_a_message_of_another_type_is_used_up() -> None:
    async def main(ctx: Context) -> int:
        with pytest.raises(Failed, match="the message 'n' is 'one', but must be of the type int"):
            await ctx.receive("n", int)
        return await ctx.receive("n", int)

    _, call = start(main)
    call.send_message("n", "one")
    call.send_message("n", 2)
    assert call.result() == 2


def test_a_wait_that_is_left_open_takes_the_next_message_with_a_warning() -> None:
    async def main(ctx: Context) -> list[int]:
        first = ctx.receive("n", int)
        await ctx.sync()
        return [await ctx.receive("n", int), await first]

    worker, call = start(main)
    call.send_message("n", 1)
    call.send_message("n", 2)
    assert call.result() == [2, 1]
    assert "an earlier wait will take" in worker.warnings[0]


def test_a_signal_in_a_loop_fails_a_strict_worker() -> None:
    own = App()

    @own.function()
    async def main(ctx: Context) -> None:
        while await ctx.signal("say") != "bye":
            pass

    with pytest.raises(Nondeterminism, match="use `receive`"):
        Worker(own, strict=True).start(main, None).signal("say", "a")
