"""An application that the tests serve in several ways."""

import asyncio
import os
import signal
from dataclasses import dataclass

from flexlog_functions import App, Context, Failed, Limit, NewRecord, Record, Table

app = App()
handler = app.lambda_handler
STOCK = Table[int]("stock")
_loops: set[asyncio.AbstractEventLoop] = set()


@dataclass
class Receipt:
    item: str
    left: int
    event_loops: int


async def count_loops() -> int:
    _loops.add(asyncio.get_running_loop())
    return len(_loops)


@app.keyed("stock.take")
async def take(ctx: Context, count: int) -> Receipt:
    left = await ctx.read(STOCK, ctx.key)
    left = (10 if left is None else left) - count
    if left < 0:
        raise Failed("sold out")
    await ctx.write(STOCK, ctx.key, left)
    return Receipt(await ctx.run("label", str.upper, ctx.key), left, await ctx.run("count", count_loops))


@app.function()
async def wait(ctx: Context) -> int:
    return 10 // await ctx.promise(int)


@app.keyed()
async def chat(ctx: Context) -> list[str]:
    texts: list[str] = []
    while (text := await ctx.receive("say", str)) != "bye":
        texts.append(text)
    return texts


@app.function()
async def trace(ctx: Context) -> str | None:
    return ctx.traceparent


@app.function(limits=[Limit.concurrency(1, per="/shelf"), Limit.rate(1000, 0.5)])
async def restock(ctx: Context, order: dict[str, str]) -> None:
    count = await ctx.read(STOCK, order["shelf"]) or 0
    await asyncio.sleep(0.05)
    await ctx.write(STOCK, order["shelf"], count + 1)
    await ctx.append("deliveries", NewRecord(bytes([255, count + 1]), [order["shelf"]]))


@app.function()
async def receive(ctx: Context, record: Record) -> None:
    await ctx.write(STOCK, f"received {record.data[1]} {record.tags}", len(record.data))


@app.function()
async def received(ctx: Context) -> dict[str, int]:
    return {key: size async for key, size in ctx.entries(STOCK, "received", page=2)}


def work(log: str, step: int) -> None:
    if step == 1:
        os.kill(os.getpid(), signal.SIGTERM)
    with open(log, "a") as file:
        print(os.getpid(), step, file=file)


@app.function()
async def work_through_sigterm(ctx: Context, log: str) -> None:
    for step in range(3):
        await ctx.run("work", work, log, step)
