"""Functions that a Kafka producer triggers."""

from typing import Any

from flexlog_functions import App, Context

app = App()


@app.function()
async def double(ctx: Context, record: dict[str, Any]) -> None:
    await ctx.append("doubled", str(2 * int(record["text"])))


@app.keyed()
async def book(ctx: Context, records: list[dict[str, Any]]) -> None:
    for record in records:
        await ctx.append("booked", f"{record['key']}/{record['headers'][0]['text']}/{int(record['text'])}")
