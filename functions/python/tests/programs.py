"""Seeded random functions, and a worker that answers their operations in a seeded order.

As a program it reads a list of `Job`s as JSON, and prints the turns of each. It also runs on the released SDK.
"""

import asyncio
import enum
import json
import logging
import random
import sys
from dataclasses import dataclass
from datetime import datetime, timezone
from decimal import Decimal
from typing import Any, TypedDict
from uuid import UUID, uuid4

from pydantic import BaseModel, Field

from flexlog_functions import App, Context, Error, Failed, Table
from wire import CONTENT_TYPE, NOW, Message, attempt, start

Turn = tuple[Message, list[Message]]

app = App(allow_unsigned=True)


class Job(TypedDict):
    seed: int
    is_released: bool
    """Uses only what the released SDK and worker get right."""
    journal: list[Message]
    """The answers to replay before the call goes on."""


class Size(str, enum.Enum):
    SMALL = "s"


@dataclass
class Line:
    size: Size
    price: Decimal


class Approved(BaseModel):
    order: str


class Declined(BaseModel):
    order: str
    reasons: set[str]


class Input(BaseModel):
    seed: int
    is_released: bool
    id: UUID = Field(default_factory=uuid4)
    at: datetime = Field(default_factory=lambda: datetime.now(timezone.utc))


async def echo(value: Any, *_fresh: object) -> Any:
    return value


async def decline(path: str) -> None:
    raise Failed(path)


class Program:
    def __init__(self, ctx: Context, input: Input) -> None:
        self.ctx = ctx
        self.input = input

    async def leaf(self, path: str, dice: random.Random) -> Any:
        ctx = self.ctx
        values: list[tuple[Any, Any]] = [
            (path, str),
            ((path, 1.5), tuple[str, float]),
            ({path: [Line(Size.SMALL, Decimal("1.10")), None]}, dict[str, list[Line | None]]),
            (Approved(order=path), Approved | Declined),
        ]
        if not self.input.is_released:
            values += [(Declined(order=path, reasons=set("abcde")), Approved | Declined), (self.input, Input)]
        value, hint = dice.choice(values)
        match dice.randrange(6 if self.input.is_released else 8):
            case 0:
                await asyncio.sleep(1)
            case 1:
                await ctx.write(Table[hint]("t"), path, value)  # type: ignore[valid-type]
            case 2:
                await ctx.run("step", decline, path)
            case 3 | 4 | 5:
                assert await ctx.run("step", echo, value, uuid4(), returns=hint) == value
            case _:
                assert await ctx.run("step", lambda: value) == value
                assert (await ctx.run("step", echo, {path: Size.SMALL}))[path] is Size.SMALL
        return [value, ctx.random()]

    async def caught(self, path: str) -> Any:
        try:
            return await self.node(path)
        except Error as error:
            return repr(error)

    async def node(self, path: str) -> Any:
        dice = random.Random(f"{self.input.seed} {path}")
        if len(path) >= dice.randint(2, 3):
            return await self.leaf(path, dice)
        paths = [f"{path}{index}" for index in range(dice.randint(2, 3))]
        match dice.randrange(8 if self.input.is_released else 12):
            case 0:
                return await asyncio.gather(*map(self.node, paths))
            case 1:
                return await self.ctx.race(*map(self.node, paths))
            case 2:
                tasks = [asyncio.create_task(self.caught(each)) for each in paths]
                done, _ = await asyncio.wait(tasks, return_when=dice.choice(["FIRST_COMPLETED", "ALL_COMPLETED"]))
                return [task.result() for task in done]
            case 3:
                try:
                    return await asyncio.wait_for(asyncio.shield(self.caught(paths[0])), 5)
                except asyncio.TimeoutError:
                    return await self.node(paths[1])
            case 4:
                try:
                    return await self.node(paths[0])
                finally:
                    await self.caught(paths[1])
            case 5:
                if sys.version_info >= (3, 11):
                    async with asyncio.TaskGroup() as group:
                        tasks = [group.create_task(self.caught(each)) for each in paths]
                    return [task.result() for task in tasks]
            case 6:
                slots = asyncio.Semaphore(2)
                return await asyncio.gather(*(self.limited(slots, each) for each in paths))
            case 8 | 9:
                return [await each for each in asyncio.as_completed([self.caught(each) for each in paths])]
            case 10:
                groups, _ = await asyncio.wait({asyncio.gather(self.caught(each)) for each in paths})
                return [each.result() for each in groups]
            case 11:
                queue: asyncio.Queue[Any] = asyncio.Queue()
                tasks = [asyncio.create_task(self.report(queue, each)) for each in paths[1:]]
                return [await self.caught(paths[0]), *[await queue.get() for _ in tasks]]
        return [await self.caught(each) for each in paths]

    async def report(self, queue: asyncio.Queue[Any], path: str) -> None:
        await queue.put(await self.caught(path))

    async def limited(self, slots: asyncio.Semaphore, path: str) -> Any:
        async with slots:
            return await self.caught(path)


@app.function()
async def main(ctx: Context, input: Input) -> Any:
    return await Program(ctx, input).caught("")


class Stream:
    def __init__(self) -> None:
        self._input: asyncio.Queue[Any] = asyncio.Queue()
        self._output: asyncio.Queue[Any] = asyncio.Queue()
        scope = {"type": "http", "method": "POST", "headers": [(b"content-type", CONTENT_TYPE.encode())]}
        self.task = asyncio.create_task(app(scope, self._input.get, self._output.put))

    async def exchange(self, message: Message) -> list[Message]:
        self._input.put_nowait(
            {"type": "http.request", "body": f"{json.dumps([message])}\n".encode(), "more_body": True}
        )
        while "body" not in (output := await self._output.get()):
            pass
        return [json.loads(line) for line in output["body"].splitlines()]


async def run(job: Job) -> list[Turn]:
    stream = Stream()
    dice = random.Random(job["seed"])
    is_released = job["is_released"]
    cancelled_at = None if is_released else dice.randrange(30)
    is_cancelling = False
    message = start("main", {"seed": job["seed"], "is_released": is_released}, seed="secret")
    is_unaware = False
    turns: list[Turn] = []
    waiting: dict[int, tuple[str, Message]] = {}
    while True:
        turns.append((message, await stream.exchange(message)))
        for reply in turns[-1][1]:
            [(kind, fields)] = reply.items()
            if kind in ("end", "stuck"):
                await stream.task
                return turns
            if kind == "drop":
                del waiting[fields["op"]]
            elif kind == "observed":
                is_cancelling = False
            elif kind not in ("idle", "unaware", "warning"):
                waiting[fields["op"]] = kind, fields | {"is_unaware": is_unaware}
                fields.pop("memo", None)
            is_unaware = kind == "unaware"
        is_cancelling = is_cancelling or len(turns) == cancelled_at
        kind, fields = waiting.pop(dice.choice(list(waiting)))
        if len(turns) <= len(job["journal"]):
            message = job["journal"][len(turns) - 1]
        else:
            outcome = await perform(stream, kind, fields, is_cancelling or fields["is_unaware"])
            message = {"answer": {"op": fields["op"], "now": NOW + len(turns), **outcome}}
            if "memo" in fields:
                message["answer"]["memo"] = fields["memo"]


async def perform(stream: Stream, kind: str, fields: Message, is_cancelling: bool) -> Message:
    if is_cancelling and kind != "write" and "shield" not in fields:
        return {"fail": {"kind": "cancelled", "message": "it was cancelled"}, "cancellation": True}
    if kind != "effect":
        return {"done": None}
    [reply] = await stream.exchange(attempt(fields["op"], fields["name"]))
    outcome = reply["attempted"]
    return {"done": outcome["done"]} if "done" in outcome else {"fail": {"kind": "failed", "message": outcome["fail"]}}


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    print(json.dumps([asyncio.run(run(job)) for job in json.load(sys.stdin)]))
