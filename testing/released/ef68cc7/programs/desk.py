"""The Python functions of the fixtures `functions*`. `uvicorn desk:app` is their handler.

Stored calls replay this code, so its operations must not change.
"""

import asyncio
import enum
from dataclasses import dataclass, field
from uuid import UUID, uuid4

from flexlog_functions import App, Context, Failed, KafkaRecord, Table

app = App()
NOTES = Table[str]("notes")
LARGE = Table[str]("large")


class Size(enum.Enum):
    SMALL = "s"


@dataclass
class Quote:
    supplier: str
    size: Size


@dataclass
class Request:
    suppliers: list[str]
    id: UUID = field(default_factory=uuid4)


def quote(name, supplier):  # type: ignore[no-untyped-def]
    """Has no hint, so its result is recorded with its class."""
    with open("effects", "a") as file:
        print(name, file=file)
    return Quote(supplier, Size.SMALL)


@app.keyed("python.review")
async def review(ctx: Context, request: Request) -> list[str]:
    """Waits for the signal `late`, and then takes `early`, which came before."""
    quotes = await asyncio.gather(*(ctx.run("quote", quote, ctx.key, supplier) for supplier in request.suppliers))
    seen = f"{request.id} {quotes}"
    await ctx.write(NOTES, f"seen/{ctx.key}", seen)
    return [await ctx.signal("late", str), await ctx.signal("early", str), seen]


@app.function("python.notify")
async def notify(ctx: Context, key: str) -> None:
    await ctx.send_signal(review.key(key), "early", "ä🚀")


@app.keyed("python.apply")
async def apply(ctx: Context, record: KafkaRecord) -> None:
    """Lists the records of each key. It fails at `bad`, and at `wait` waits for a signal."""
    if record.data == b"bad":
        raise Failed("a bad record")
    if record.data == b"wait":
        await ctx.signal("go")
    entry = "deleted" if record.tombstone else record.data.decode() + "".join(header.name for header in record.headers)
    note = f"{record.topic}/{record.partition}/{record.key}"
    await ctx.write(NOTES, note, f"{await ctx.read(NOTES, note) or ''}{entry} ")


@app.function("python.large")
async def large(ctx: Context, letter: str | None) -> list[str]:
    """Fills a table that exceeds one record of the state's color, or describes it."""
    for key in "abc" if letter else "":
        await ctx.write(LARGE, key, (key + letter) * 200_000)  # type: ignore[operator]
    return [] if letter else [f"{value[:2]} {value.count(value[:2])}" async for _, value in ctx.entries(LARGE)]


@app.function("python.notes")
async def notes(ctx: Context) -> dict[str, str]:
    return {key: value async for key, value in ctx.entries(NOTES)}
