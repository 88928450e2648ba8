"""The requests of one call. Each replays the function from its beginning, and is compared with the earlier ones."""

import asyncio
import itertools
import json
from typing import Any

from .._app import App
from .._errors import Stuck
from .._json import dumps
from .._order import REORDERED
from .._request import Lines
from .._session import Session
from .._warnings import Warn

Message = dict[str, Any]

# The replays of a call cost the square of its answers.
MAX_ANSWERS = 1000


class Nondeterminism(Stuck):
    """A replay differs from the first run, so a real worker would stop the call; or a strict worker has a warning."""


class Replayer:
    def __init__(self, app: App, start: Message, warn: Warn) -> None:
        self._warn = warn
        self._app = app
        self._function = start["function"]
        self._start = {"start": start}
        self._answers: list[Message] = []
        self._replies: list[Message] = []
        self._memos: dict[int, Message] = {}

    async def _request(self, *more: Message) -> list[Message]:
        """The replies that follow those of earlier requests."""
        body = "".join(f"{dumps([message])}\n" for message in [self._start, *self._answers, *more])
        response = await Session(self._app._registry, Lines(), is_streaming=False).exchange(body.encode())
        replies: list[Message] = [json.loads(line) for line in response.splitlines()]
        for each in replies:
            if effect := each.get("effect"):
                self._memos.setdefault(effect["op"], {"memo": effect.pop("memo")})
            elif "warning" in each:
                self._warn(each["warning"]["message"])
            elif stuck := each.get("stuck"):
                if REORDERED in stuck["message"]:
                    raise Nondeterminism(f"{self._function!r} is stuck: {stuck['message']}")
                # A comparison would quote it, and the log has it.
                stuck.pop("stack", None)
        replies = [each for each in replies if "warning" not in each]
        for earlier, reply in zip(self._replies, itertools.chain(replies, [None]), strict=False):
            if earlier != reply:
                raise Nondeterminism(
                    f"{self._function!r} first sent {dumps(earlier):.500}, but in a replay {dumps(reply):.500}: "
                    "use `ctx.now` and `ctx.random`, and move I/O and changes of global state into `ctx.run`"
                )
        new = replies[len(self._replies) :]
        if new and "stuck" in new[-1]:
            raise Stuck(f"{self._function!r} is stuck: {new[-1]['stuck']['message']}")
        return new

    async def turn(self, answer: Message | None) -> list[Message]:
        """Delivers an answer, or else the start, and returns the messages of that turn."""
        if answer is not None:
            self._answers.append({"answer": answer | self._memos.get(answer["op"], {})})
        if len(self._answers) > MAX_ANSWERS:
            raise Stuck(f"{self._function!r} has had {MAX_ANSWERS} answers, too many to replay: test a shorter run")
        new = await self._request()
        self._replies += new
        if "end" in new[-1]:
            await self._request()
        return new

    async def attempt(self, attempt: Message, seconds: float) -> Message:
        """Runs an attempt of an effect for at most `seconds` of real time, and returns its outcome."""
        attempt = attempt | self._memos[attempt["op"]]
        try:
            [reply] = await asyncio.wait_for(self._request({"attempt": attempt}), seconds)
        except asyncio.TimeoutError:
            return {"fail": f"the attempt took more than {seconds} s"}
        outcome: Message = reply["attempted"]
        return outcome
