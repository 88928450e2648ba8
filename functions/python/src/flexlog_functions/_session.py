"""One request of the handler protocol, independent of the server that carries it."""

import asyncio
import time
from typing import Any, NamedTuple

from ._effects import Attempt, Effect
from ._errors import Misuse, report, summary
from ._json import dumps
from ._registry import Registry
from ._request import BadLine, Lines
from ._run import Run, find_excess
from ._unreadable import parse_line
from ._warnings import log

REVISION = 2
"""The revision of the protocol that a worker must have."""
MAX_UNSENT_LENGTH = 64 * 2**20
_INSTANT_SECONDS = 0.0005
_MAX_TIMED_EFFECTS = 4096
_DROPPED = {"fail": "the function has dropped the effect"}
# The reply to a worker below `REVISION`. Such a worker would take `stuck` for a crash, and make dead letters. It keeps
# the call if it cannot read a message, and shows the first 200 characters.
_OLD_WORKER = {
    "refused": "this SDK needs workers of 0.1.3 or later: "
    "upgrade all workers, then run `flexlog-functions retry --stuck`"
}


class _Running(NamedTuple):
    attempt: Attempt
    task: asyncio.Task[None]
    deadline: float


class _Flag:
    """An `asyncio.Event` without its checks and wrappers, since each step uses several."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[asyncio.Future[None]] = []

    def clear(self) -> None:
        self._is_set = False

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._waiters.clear()

    def wait(self) -> asyncio.Future[None]:
        waiter: asyncio.Future[None] = asyncio.Future()
        self._waiters.append(waiter)
        if self._is_set:
            self.set()
        return waiter


class Session:
    """Takes the request's body in chunks, and collects the response, so that one write carries all that is ready."""

    def __init__(self, registry: Registry, lines: Lines, is_streaming: bool) -> None:
        """`is_streaming`: the handler can stream."""
        self._registry = registry
        self._lines = lines
        self._is_streaming = is_streaming
        self._run: Run | None = None
        self._attempts: dict[tuple[int, int], _Running] = {}
        self._output: list[str] = []
        self._unsent_length = 0
        self._changed = _Flag()
        self._output_taken = _Flag()
        self._turns_sent = _Flag()
        self._is_draining = False
        self._has_input_ended = False
        self._is_closed = False

    @property
    def is_finished(self) -> bool:
        """Nothing more will be added to the response."""
        return self._is_closed or (self._has_input_ended and not self._attempts)

    async def next_output(self) -> bytes:
        """Waits for lines of the response, or for its end. The caller has sent the earlier lines."""
        while not self._output and not self.is_finished:
            self._turns_sent.set()
            self._changed.clear()
            await self._changed.wait()
        if self._is_draining and self.is_finished and not self._is_closed and self._run:
            self._emit('{"stopping":{}}')
            self.close()
        text = "\n".join([*self._output, ""])
        self._output.clear()
        self._unsent_length = 0
        self._output_taken.set()
        # Values were checked, so only the text of an exception can hold a lone surrogate.
        return text.encode(errors="replace")

    async def wait_for_space(self) -> None:
        """Waits while the worker is far behind in reading the response."""
        while self._unsent_length > MAX_UNSENT_LENGTH:
            self._output_taken.clear()
            await self._output_taken.wait()

    def _emit(self, line: str) -> None:
        if self._is_closed:
            return
        self._output.append(line)
        self._unsent_length += len(line) + 1

    def drain(self) -> None:
        """Takes no further turn, and ends the response once the running attempts have been reported."""
        self._is_draining = True
        if self._run:
            self._has_input_ended = True
            self._changed.set()

    async def exchange(self, body: bytes) -> bytes:
        """The whole response to a whole request."""
        try:
            self.feed(body, is_last=True)
            parts = [await self.next_output()]
            while not self.is_finished:
                parts.append(await self.next_output())
            await self.finish_attempts()
            return b"".join(parts)
        finally:
            self.close()

    def feed(self, chunk: bytes, is_last: bool) -> None:
        if self._is_closed:
            return
        try:
            self._read(chunk)
            if is_last and not self._is_closed:
                self._lines.finish()
                self._has_input_ended = True
        except (BadLine, Misuse) as error:
            self._report_stuck(str(error))
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            self._report_stuck(f"the request cannot be read ({summary(error)}): check the worker's version")
        # After the effects' tasks were scheduled, so that the outcome of an instant one shares the turn's write.
        self._changed.set()

    def _read(self, chunk: bytes) -> None:
        for line in self._lines.feed(chunk):
            if not line:
                self._emit("")
                continue
            for message in parse_line(line):
                [(kind, fields)] = message.items()
                self._handle(kind, fields)
                if self._is_closed:
                    return

    def _handle(self, kind: str, fields: dict[str, Any]) -> None:
        run = self._run
        if self._is_draining and kind != "abort":
            self._has_input_ended = True
            return
        if run and "memo" in fields:
            run.order.compare(fields["op"], fields["memo"], run.tasks_around(fields["op"]) if kind != "attempt" else [])
        if kind == "describe":
            self._emit(dumps({"manifest": self._registry.manifest(self._is_streaming)}))
        elif kind == "start" and fields.get("revision", 0) < REVISION:
            self._emit(dumps(_OLD_WORKER))
            self._end_response()
        elif kind == "start" and not run:
            definition = self._registry.find(fields)
            self._run = run = Run(fields, self._emit, definition.code)
            run.order.receive(fields["input"])
            main = definition.main(run, fields["input"], fields.get("triggered", False))
            run.start(main, fields.get("eager", False))
            self._finish_turn(run)
        elif kind in ("answer", "encoded_answer") and run:
            run.answer(fields)
            self._finish_turn(run)
        elif kind == "attempt" and run:
            self._on_attempt(run, fields)
        elif kind == "abort":
            self._abort((fields["op"], fields["number"]))
        else:
            raise BadLine(f"unexpected message {kind!r:.100}: check that the SDK is as new as the worker")

    def _finish_turn(self, run: Run) -> None:
        self._turns_sent.clear()
        if run.is_over:
            self._end_response()
            return
        for position in run.eager_effects or ():
            if effect := run.effects.get(position):
                self._begin_attempt(position, effect, Attempt(effect.idempotency_key, 1, run.traceparent))
            else:
                self._report_attempt(position, 1, _DROPPED)

    def _on_attempt(self, run: Run, fields: dict[str, Any]) -> None:
        position = fields["op"]
        effect = run.effects.get(position)
        if effect and fields.get("name", effect.name) == effect.name:
            self._begin_attempt(position, effect, Attempt(fields["once"], fields["number"], run.traceparent))
        elif position in run.dropped:
            self._report_attempt(position, fields["number"], _DROPPED)
        else:
            raise Misuse(
                f"operation {position} was the effect {fields.get('name')!r}, but the code no longer makes it there: "
                "serve the code that the call began with, and retry it"
            )

    def _begin_attempt(self, position: int, effect: Effect, attempt: Attempt) -> None:
        which = position, attempt.number
        self._abort(which)
        loop = asyncio.get_running_loop()
        task = effect.context.run(loop.create_task, self._attempt(position, effect, attempt))
        self._attempts[which] = _Running(attempt, task, loop.time() + effect.timeout)

    async def _attempt(self, position: int, effect: Effect, attempt: Attempt) -> None:
        try:
            outcome = await self._call_after_turn(effect, attempt)
        except Exception as error:
            if not attempt.is_aborted:
                self._report_stuck(**report(error))
            return
        if not attempt.is_aborted:
            del self._attempts[position, attempt.number]
            if "fail" in outcome and self._run and self._run.has_returned:
                outcome = {"fail": outcome["fail"], "final": True, "stack": outcome["stack"]}
            self._report_attempt(position, attempt.number, outcome)

    async def _call_after_turn(self, effect: Effect, attempt: Attempt) -> dict[str, Any]:
        """An effect that blocks the loop before its turn is sent makes the turn time out, and is repeated.

        An instant one shares the turn's write instead. Should it block after all, the worker waits for it.
        """
        assert self._run
        is_instant = self._registry.is_instant
        which = self._run.function, effect.name
        if not is_instant.get(which):
            await self._turns_sent.wait()
        began = time.perf_counter()
        try:
            return await effect.attempt(attempt, self._registry.threads)
        finally:
            if len(is_instant) >= _MAX_TIMED_EFFECTS:
                is_instant.clear()
            is_instant[which] = time.perf_counter() - began < _INSTANT_SECONDS

    def _report_attempt(self, position: int, number: int, outcome: dict[str, Any]) -> None:
        which = {"op": position, "number": number}
        line = dumps({"attempted": which | outcome})
        if excess := find_excess(line, "the result of an effect"):
            line = dumps({"attempted": {**which, "fail": excess, "final": True}})
        self._emit(line)
        self._changed.set()

    def _abort(self, which: tuple[int, int]) -> None:
        if running := self._attempts.pop(which, None):
            running.attempt.is_aborted = True
            running.task.cancel()

    def _report_stuck(self, message: str, **fields: str) -> None:
        log.error("a request is answered with `stuck`: %s", message)
        self._emit(dumps({"stuck": {"message": message, "crashed": False, **fields}}))
        self._end_response()

    def _end_response(self) -> None:
        self._is_closed = True
        if self._run:
            self._run.discard()
        self._turns_sent.set()
        self._changed.set()

    async def finish_attempts(self) -> None:
        """Lets the attempts that outlast the response run to their end or their timeout."""
        for which, running in sorted(self._attempts.items(), key=lambda entry: entry[1].deadline):
            await asyncio.wait([running.task], timeout=running.deadline - asyncio.get_running_loop().time())
            self._abort(which)

    def on_disconnect(self) -> None:
        """The worker repeats the attempts of a request that breaks off, so they must stop here."""
        if not self._is_closed:
            self.close()

    def close(self) -> None:
        """Discards the run, and aborts its attempts."""
        for which in list(self._attempts):
            self._abort(which)
        self._end_response()
