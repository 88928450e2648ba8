"""Compensation, cancellation, keys, signals and the context's own values."""

import contextlib

from flexlog_functions import Cancelled, Context, Failed, Retry, Table
from support import app, pause, perform, program


@program(
    failure="no car", effects={"book/flight": 1, "book/hotel": 1, "book/car": 1, "undo/hotel": 1, "undo/flight": 1}
)
async def saga_with_an_exit_stack(ctx: Context) -> None:
    async def undo(part: str) -> None:
        await ctx.shielded().run("undo", perform, f"undo/{part}")

    async with contextlib.AsyncExitStack() as compensations:
        for part in "flight", "hotel":
            await ctx.run("book", perform, f"book/{part}")
            compensations.push_async_callback(undo, part)
        await pause(ctx)
        try:
            await ctx.run("book", perform, "book/car?fail=1", retry=Retry(attempts=1))
        except Failed as error:
            raise Failed("no car is left") from error
        compensations.pop_all()


@program(cancel=True, result="ok refund", effects={"charge": 1, "refund": 1})
async def cancellation_refunds(ctx: Context) -> str:
    await ctx.run("charge", perform, "charge")
    try:
        await pause(ctx)
    except Cancelled:
        return await ctx.shielded().run("refund", perform, "refund")
    return await ctx.run("ship", perform, "ship")


BALANCES = Table[int]("balances")


@app.keyed("account.add")
async def add(ctx: Context, amount: int) -> None:
    await ctx.write(BALANCES, ctx.key, (await ctx.read(BALANCES, ctx.key) or 0) + amount)


@program(input=5, result=[-5, 5], effects={})
async def transfer_between_keys(ctx: Context, amount: int) -> list[int]:
    await ctx.call(add.key(f"{ctx.id}/ann"), -amount)
    await pause(ctx)
    await ctx.call(add.key(f"{ctx.id}/bob"), amount)
    return [balance async for _, balance in ctx.entries(BALANCES, f"{ctx.id}/")]


@program(result=True, effects={})
async def values_of_the_context_stay(ctx: Context) -> bool:
    values = f"{ctx.uuid()} {ctx.random()} {ctx.now().isoformat()}"
    recorded = await ctx.run("record", lambda: values)
    await pause(ctx)
    return recorded == values


@app.function()
async def approve(ctx: Context, call: str) -> None:
    await ctx.send_signal(call, "approval", "bob")


@program(result=["bob", "bob"], effects={})
async def signal_is_awaited_twice(ctx: Context) -> list[str]:
    await ctx.send(approve, ctx.id)
    first = await ctx.signal("approval", str)
    await pause(ctx)
    return [first, await ctx.signal("approval", str)]
