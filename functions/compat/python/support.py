"""What the programs share: their declaration, the pause, and requests to the mock service."""

import http.client
import itertools
import json
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, TypeVar

from flexlog_functions import App, Context, current_attempt

T = TypeVar("T")
Code = TypeVar("Code", bound=Callable[..., Awaitable[Any]])

SERVICE = os.environ["SERVICE"]
IS_RESTARTED = os.environ["RESTARTED"] == "1"
"""Whether this process has replaced another. Some programs then have code that was edited in place."""

app = App(streaming=os.environ["STREAMING"] == "1")
_programs: list[dict[str, object]] = []


def program(
    *,
    input: object = None,
    result: object = None,
    failure: str | None = None,
    effects: Mapping[str, int],
    answer: object = None,
    cancel: bool = False,
) -> Callable[[Code], Code]:
    """Declares a function with its right outcome. `Program` in ../outcomes.py describes the arguments."""

    def declare(code: Code) -> Code:
        app.function()(code)
        outcome = {"result": result, "failure": failure, "effects": effects}
        _programs.append({"name": code.__name__, "input": input, "answer": answer, "cancel": cancel, **outcome})
        return code

    return declare


@app.function()
async def programs(ctx: Context) -> Any:
    return _programs


def headers() -> dict[str, str]:
    return {"Idempotency-Key": current_attempt().idempotency_key}


def perform(path: str, body: object = None) -> str:
    """An effect that returns `ok PATH`."""
    connection = http.client.HTTPConnection(SERVICE.removeprefix("http://"))
    try:
        connection.request("POST", f"/{path}", json.dumps(body), headers())
        response = connection.getresponse()
        if response.status != 200:
            raise ConnectionError(f"the service answered {response.status}")
        receipt: str = json.load(response)["receipt"]
        return receipt
    finally:
        connection.close()


async def pause(ctx: Context, returns: Any = Any) -> Any:
    """Waits for the program's `answer`. The handler may be replaced meanwhile."""
    promise = ctx.promise(returns)
    await ctx.run("pause", perform, "pause", promise.id)
    return await promise


def rotation(*items: T) -> Iterator[T]:
    """An `itertools.cycle` that earlier calls have advanced, so it stands elsewhere after a restart."""
    return itertools.islice(itertools.cycle(items), 0 if IS_RESTARTED else 1, None)
