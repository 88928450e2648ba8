"""The Python SDK of functions. `uvicorn shop:app` is a handler; `shop.py URL` calls it, and prints `ok`.

Stored calls replay this code, so its operations must not change.
"""

import asyncio
import os
import sys
from dataclasses import dataclass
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
    Limit,
    NewRecord,
    Record,
    Refused,
    Retry,
    RetryAfter,
    Table,
    current_attempt,
)
from flexlog_functions.testing import Worker

app = App()
NOTES = Table[str | int]("notes")
CENTURY = timedelta(days=36500)


@dataclass
class Receipt:
    key: str
    amount: Decimal
    day: date


def charge(name: str) -> Receipt:
    with open("charges", "a") as file:
        print(name, file=file)
    return Receipt(current_attempt().idempotency_key, Decimal("1.50"), date(2030, 1, 31))


@app.keyed("python.add")
async def add(ctx: Context, amount: int) -> int:
    total = int(await ctx.read(NOTES, f"sum/{ctx.key}") or 0) + amount
    if total < 0:
        raise Failed("too little")
    await ctx.write(NOTES, f"sum/{ctx.key}", total)
    return total


@app.function("python.order", limits=[Limit.concurrency(2)])
async def order(ctx: Context, name: str) -> tuple[str, str, int]:
    """Makes each kind of operation, and then waits for a promise. A third call waits for the limit."""
    draws = f"{ctx.now()} {ctx.random()} {ctx.uuid()}"
    total, receipt, *_ = await asyncio.gather(
        ctx.call(add.key(name), 5),
        ctx.run("charge", charge, name),
        ctx.append("orders", NewRecord(name, ["order"])),
        asyncio.sleep(0.01),
    )
    await ctx.cancel(await ctx.send(add.key(name), 100, after=CENTURY))
    await ctx.delete(NOTES, "nothing")
    await ctx.sync()
    seen = f"{draws} {total} {receipt} {[entry async for entry in ctx.entries(NOTES, f'sum/{name}')]}"
    approval = ctx.promise(str)
    await ctx.write(NOTES, f"seen/{name}", seen)
    await ctx.write(NOTES, f"promise/{name}", approval.id)
    _, value = await ctx.race(approval, ctx.sleep(CENTURY))
    return str(value), seen, await ctx.shielded().call(add.key(name), 1)


async def try_door() -> str:
    if os.path.exists("open"):
        return current_attempt().idempotency_key
    with open("python.keys", "a") as file:
        print(current_attempt().idempotency_key, file=file)
    raise RetryAfter("closed", 5)


@app.function("python.knock")
async def knock(ctx: Context) -> str:
    """Retries an effect until the file `open` exists, and returns its idempotency key."""
    return await ctx.run("knock", try_door, retry=Retry(attempts=1000, first=0.1, factor=2, longest=1, timeout=60))


@app.keyed("python.apply")
async def apply(ctx: Context, records: list[Record]) -> None:
    """Lists the records that it consumes. At the record `wait` it waits for a promise."""
    for record in records:
        if record.data == b"wait":
            gate = ctx.promise(str)
            await ctx.write(NOTES, "promise/consumer", gate.id)
            await gate
        await ctx.write(NOTES, ctx.key, f"{await ctx.read(NOTES, ctx.key) or ''}{record.data.decode()} ")


@app.function("python.notes")
async def notes(ctx: Context) -> dict[str, str | int]:
    return {key: value async for key, value in ctx.entries(NOTES)}


if __name__ == "__main__":
    client, raises = Client(sys.argv[1], timeout=60), TestCase().assertRaises
    assert client.call(add.key("trip"), 2, idempotency_key="once") == 2
    assert asyncio.run(AsyncClient(sys.argv[1]).call(add.key("trip"), 2, idempotency_key="once")) == 2
    raises(Failed, client.call, add.key("trip"), -3)
    late = client.send(add.key("trip"), 1, after=CENTURY)
    client.cancel(late)
    raises(Cancelled, client.result, late, int)
    raises(Refused, client.call, Function[None, None]("unknown"), None)

    worker = Worker(app)
    call = worker.start(order, "test")
    worker.advance(timedelta(days=1))
    worker.resolve(*worker.promises, "yes")  # type: ignore[call-arg]
    assert (call.result()[0], worker.table(NOTES)["sum/test"], len(worker.records("orders"))) == ("yes", 6, 1)
    assert callable(app.lambda_handler)
    print("ok")
