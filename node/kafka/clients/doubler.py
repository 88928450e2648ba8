"""A function that a Kafka producer triggers."""

from typing import Any

from flexlog_functions import App, Context

app = App()


@app.function()
async def double(ctx: Context, record: dict[str, Any]) -> None:
    await ctx.append("doubled", str(2 * int(record["text"])))
