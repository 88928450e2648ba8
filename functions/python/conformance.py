"""The conformance program: an interpreter of the steps that ../conformance/README.md specifies."""

import argparse
import asyncio
import base64
import contextlib
import json
import os
import signal
import socket
from dataclasses import dataclass, replace
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

from flexlog_functions import (
    App,
    Context,
    Error,
    Failed,
    Function,
    Keyed,
    NewRecord,
    Operation,
    Retry,
    RetryAfter,
    Table,
    current_attempt,
)

Step = dict[str, Any]

EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
MILLISECOND = timedelta(milliseconds=1)


@dataclass
class Program:
    report: str
    kill: str | None
    step: Step


async def report(address: str, call: str, name: str) -> Any:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, port)
    try:
        line = json.dumps({"call": call, "name": name, "once": current_attempt().idempotency_key})
        writer.write(f"{line}\n".encode())
        reply = json.loads(await reader.readline())
    finally:
        writer.close()
    if "done" in reply:
        return reply["done"]
    if reply.get("final"):
        raise Failed(reply["fail"])
    raise RetryAfter(reply["fail"], reply["after"]) if "after" in reply else OSError(reply["fail"])


class Interpreter:
    def __init__(self, program: Program) -> None:
        self._program = program
        self._steps_ended = 0

    async def evaluate(self, ctx: Context, step: Step) -> Any:
        match step["do"]:
            case "value":
                return step["value"]
            case "seq":
                return [await self.evaluate(ctx, each) for each in step["steps"]]
            case "all":
                return await asyncio.gather(*(self.evaluate(ctx, each) for each in step["steps"]))
            case "sum":
                return sum([await self.evaluate(ctx, each) or 0 for each in step["steps"]])
            case "try":
                return await self._try(ctx, step["step"])
            case "shielded":
                return await self.evaluate(ctx.shielded(), step["step"])
            case "fail":
                raise Failed(step["message"])
            case "bug":
                raise ZeroDivisionError("a bug")
            case "id":
                return ctx.id
            case "key":
                return ctx.key
            case "now":
                return (ctx.now() - EPOCH) // MILLISECOND
            case "random":
                return str(ctx.random())
        has_operand = step["do"] in ("write", "sleep_until", "cancel", "send_message")
        operand = await self.evaluate(ctx, step["step"]) if has_operand else None
        try:
            value = await self._operate(ctx, step, operand)
        except Error:
            self._die_once(ctx)
            raise
        self._die_once(ctx)
        return value

    async def _try(self, ctx: Context, step: Step) -> Any:
        try:
            return {"done": await self.evaluate(ctx, step)}
        except Failed as error:
            return {"fail": error.kind, "message": str(error)}
        except Error as error:
            return {"fail": error.kind}

    async def _operate(self, ctx: Context, step: Step, operand: Any) -> Any:
        match step["do"]:
            case "race":
                return await ctx.race(*(self._begin(ctx, each) for each in step["steps"]))
            case "read":
                return await ctx.read(Table(step["table"]), step["key"])
            case "write":
                await ctx.write(Table(step["table"]), step["key"], json.loads(json.dumps(operand)))
                return operand
            case "delete":
                return await ctx.delete(Table(step["table"]), step["key"])
            case "scan":
                return await ctx.scan(
                    Table(step["table"]), step["prefix"], after=step.get("after"), limit=step["limit"]
                )
            case "send":
                return await ctx.send(*self._callee(step), after=step.get("after"))
            case "sleep_until":
                return await ctx.sleep_until(EPOCH + operand * MILLISECOND)
            case "append":
                return await ctx.append(step["color"], *map(new_record, step["records"]))
            case "cancel":
                return await ctx.cancel(operand)
            case "send_message":
                return await ctx.send_message(operand, step["name"], step["value"])
            case "sync":
                return await ctx.sync()
        return await self._begin(ctx, step)

    def _begin(self, ctx: Context, step: Step) -> Operation[Any]:
        match step["do"]:
            case "sleep":
                return ctx.sleep(step["seconds"])
            case "promise":
                return ctx.promise()
            case "signal":
                return ctx.signal(step["name"])
            case "receive":
                return ctx.receive(step["name"])
            case "call":
                return ctx.call(*self._callee(step), after=step.get("after"))
            case "effect":
                retry = Retry(**step["retry"]) if "retry" in step else None
                return ctx.run(step["name"], report, self._program.report, ctx.id, step["name"], retry=retry)
        raise ValueError(f"unknown step {step}")

    def _callee(self, step: Step) -> tuple[Function[Program, Any], Program]:
        function = Keyed[Program, Any]("keyed.run").key(step["key"]) if "key" in step else Function("run")
        return function, replace(self._program, step=step["step"])

    def _die_once(self, ctx: Context) -> None:
        self._steps_ended += 1
        if self._program.kill is not None:
            with contextlib.suppress(FileExistsError):
                Path(self._program.kill, f"{ctx.id}-{self._steps_ended}").touch(exist_ok=False)
                os.kill(os.getpid(), signal.SIGKILL)


def new_record(record: dict[str, Any]) -> NewRecord:
    return NewRecord(record["text"] if "text" in record else base64.b64decode(record["base64"]), record["tags"])


async def run(ctx: Context, program: Program) -> Any:
    return await Interpreter(program).evaluate(ctx, program.step)


async def consume(ctx: Context, record: dict[str, Any]) -> None:
    await ctx.write(Table("consumed"), record["number"], record)


def make_app(streaming: bool) -> App:
    app = App(streaming=streaming)
    app.function()(run)
    app.keyed("keyed.run")(run)
    app.function()(consume)
    return app


def main() -> None:
    import uvicorn

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--listen", required=True)
    parser.add_argument("--no-streaming", action="store_true")
    options = parser.parse_args()
    host, _, port = options.listen.rpartition(":")
    listener = socket.create_server((host, int(port)))
    # asyncio sets this only for sockets that name their protocol. Connections inherit it.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    print(f"ready {options.listen}", flush=True)
    config = uvicorn.Config(make_app(not options.no_streaming), log_level="warning", ws="none", timeout_keep_alive=30)
    uvicorn.Server(config).run([listener])


if __name__ == "__main__":
    main()
