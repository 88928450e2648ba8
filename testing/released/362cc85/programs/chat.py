"""The Python SDK of functions. `uvicorn chat:app` is a handler; `chat.py URL` calls it, and prints `ok`.

Stored calls replay `chat`, `say`, `knock` and `fragile`, so their operations must not change.
"""

import asyncio
import os
import secrets
import sys
import time
from dataclasses import dataclass, field
from datetime import date, timedelta
from decimal import Decimal
from unittest import TestCase

from flexlog_functions import (
    App,
    AsyncClient,
    Cancelled,
    Client,
    Context,
    Failed,
    Function,
    KafkaRecord,
    Limit,
    NewRecord,
    Refused,
    Retry,
    RetryAfter,
    Table,
    current_attempt,
)
from flexlog_functions.testing import Worker

app = App()
NOTES = Table[str]("notes")
BALANCE = Table[int]("python.balance")
CENTURY = timedelta(days=36500)


@dataclass
class Opening:
    id: str = field(default_factory=secrets.token_hex)


def reply(name: str, line: str, process: int = 0) -> str:
    with open("effects", "a") as file:
        print(name, line, file=file)
    return line.upper()


@app.keyed("python.chat")
async def chat(ctx: Context, opening: Opening) -> list[str]:
    """Replies to messages until `bye`, and after `wait` waits for a signal. It gets a warning from the worker, and one in a new process."""
    said = [await ctx.run("greet", reply, ctx.key, "hello", os.getpid()), opening.id, str(ctx.uuid())]
    said += [await ctx.signal("start", str), await ctx.signal("start", str)]
    while True:
        _, line = await ctx.race(ctx.receive("line", str), ctx.sleep(CENTURY))
        if line == "bye":
            return [" ".join(said), await ctx.signal("rating", str)]
        said.append(await ctx.run("reply", reply, ctx.key, line))  # type: ignore[call-arg, arg-type]
        await ctx.write(NOTES, f"said/{ctx.key}", " ".join(said))
        if line == "wait":
            await ctx.signal("go")


@app.function("python.say")
async def say(ctx: Context, message: tuple[str, str]) -> None:
    await ctx.send_message(chat.key(message[0]), "line", message[1])
    await ctx.send_signal(chat.key(message[0]), "rating", "ä🚀")


async def try_door() -> str:
    if os.path.exists("open"):
        return current_attempt().idempotency_key
    with open("python.keys", "a") as file:
        print(current_attempt().idempotency_key, file=file)
    raise OSError("the door is closed")


@app.function("python.knock")
async def knock(ctx: Context) -> str:
    """Its effect fails until the file `open` exists, and then returns its idempotency key."""
    return await ctx.run("knock", try_door, retry=Retry(attempts=1000, first=1, factor=2, longest=2, timeout=60))


@app.function("python.fragile")
async def fragile(ctx: Context) -> str:
    """Has a bug, which the file `open` mends."""
    first = await ctx.run("first", reply, "python-fragile", "first")
    if not os.path.exists("open"):
        raise TypeError("a bug")
    return first


@app.function("python.notes")
async def notes(ctx: Context) -> dict[str, str]:
    return {key: value async for key, value in ctx.entries(NOTES)}


@app.keyed("python.add")
async def add(ctx: Context, amount: int) -> int:
    total = (await ctx.read(BALANCE, ctx.key) or 0) + amount
    if total < 0:
        raise Failed("too little")
    await ctx.write(BALANCE, ctx.key, total)
    return total


@app.keyed("python.apply")
async def apply(ctx: Context, record: KafkaRecord) -> None:
    await ctx.write(NOTES, f"{record.topic}/{record.partition}/{record.key}", record.data.decode())


@dataclass
class Receipt:
    amount: Decimal
    day: date


tries: list[str] = []


def charge(amount: str) -> Receipt:
    tries.append(key := current_attempt().idempotency_key)
    if tries.count(key) < 2:
        raise RetryAfter("busy", 0.01)
    return Receipt(Decimal(amount), date(2030, 1, 31))


@app.function("python.order", limits=[Limit.concurrency(10), Limit.rate(100, 60)])
async def order(ctx: Context, name: str) -> tuple[int, int, Receipt]:
    """Makes the other operations, and then waits for a promise."""
    await ctx.write(NOTES, f"draws/{name}", f"{ctx.now()} {ctx.random()}")
    _, receipt, *_ = await asyncio.gather(
        ctx.call(add.key(name), 5),
        ctx.run("charge", charge, "1.50"),
        ctx.append("python.orders", NewRecord(name, ["order"])),
        asyncio.sleep(0.01),
    )
    await ctx.cancel(await ctx.send(add.key(name), 100, after=CENTURY))
    await ctx.delete(NOTES, f"draws/{name}")
    await ctx.sync()
    approval = ctx.promise(bool)
    await ctx.write(NOTES, f"promise/{name}", approval.id)
    winner, _ = await ctx.race(approval, ctx.sleep(timedelta(days=3)))
    return winner, await ctx.shielded().call(add.key(name), 1), receipt


if __name__ == "__main__":
    client, raises = Client(sys.argv[1], timeout=60), TestCase().assertRaises
    paid = Receipt(Decimal("1.50"), date(2030, 1, 31))
    assert client.call(add.key("bob"), 2, idempotency_key="once") == 2
    assert asyncio.run(AsyncClient(sys.argv[1]).call(add.key("bob"), 2, idempotency_key="once")) == 2
    raises(Failed, client.call, add.key("bob"), -3)
    raises(Refused, client.call, Function[None, None]("unknown"), None)
    late = client.send(add.key("bob"), 1, after=CENTURY)
    client.cancel(late)
    raises(Cancelled, client.result, late, int)

    client.send(order, "cake", idempotency_key="cake")
    while not (promise := client.call(notes, None).get("promise/cake")):
        time.sleep(0.1)
    client.resolve(promise, True, strict=True)
    assert client.call(order, "cake", idempotency_key="cake") == (0, 6, paid)

    talk = client.send(chat.key("trip"), Opening("id"))
    assert client.signal(chat.key("trip"), "start", "go") == talk
    raises(Refused, client.signal, talk, "start", "other")
    for _ in range(2):
        client.send_message(talk, "line", "one", idempotency_key="1")
    client.call(say, ("trip", "bye"))
    said, rating = client.result(talk, list[str])
    assert said.startswith("HELLO id ") and said.endswith(" go go ONE") and rating == "ä🚀"

    worker = Worker(app, strict=True)
    began = worker.now
    assert worker.call(order, "test") == (1, 6, paid) and (worker.now - began).days == 3 and not worker.warnings
    assert callable(app.lambda_handler)
    print("ok")
