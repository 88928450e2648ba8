"""A worker's state in memory, with a virtual clock."""

import functools
import hashlib
import heapq
import itertools
import json
import math
import warnings
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from .._app import App
from .._effects import idempotency_key
from .._errors import Refused, Stuck
from .._json import dumps
from .._names import Keyed
from .._run import LOST_ERROR, WAITS
from .._session import REVISION
from .._values import Retry
from .._warnings import describe, log_once
from ._limits import find_large, find_refusal
from ._replay import Message, Nondeterminism, Replayer

_DEFAULT_RETRY = Retry()._to_json()
# An effect that never succeeds, or calls that never end, must fail the test and not hang it.
_MAX_UNLIMITED_ATTEMPTS = 100
_MAX_TIMERS_FOR_RESULT = 10_000
_MAX_MESSAGES = 10_000
_MAX_MESSAGE_BYTES = 16 * 2**20

_CANCELLED = {"fail": {"kind": "cancelled", "message": "it was cancelled"}}
_DEADLOCK = {"fail": {"kind": "deadlock", "message": "the call would wait for itself"}}
_NULL = {"done": None}

Step = Callable[[], Awaitable[None]]


def failure(message: str) -> Message:
    return {"fail": {"kind": "failed", "message": message}}


@dataclass(eq=False)
class Wait:
    """A sleep, promise, signal, receive, effect or call that has no answer yet."""

    call: "CallState"
    kind: str
    fields: Message
    callee: "CallState | None" = None
    once: str = ""
    last_failure: str | None = None

    @property
    def is_open(self) -> bool:
        return self.fields["op"] in self.call.waits


@dataclass(eq=False)
class Letter:
    """A message that was sent to a call."""

    name: str
    value: Any
    size: int
    is_for_key: bool
    is_dropped: bool = False


@dataclass(eq=False)
class CallState:
    id: str
    function: str
    key: str | None
    input: Any
    app: App
    caller: Wait | None = None
    replayer: Replayer | None = None
    waits: dict[int, Wait] = field(default_factory=dict)
    effect_counts: dict[int, int] = field(default_factory=dict)
    is_cancelling: bool = False
    """It was cancelled, and the function has not observed that yet."""
    signals: dict[str, Any] = field(default_factory=dict)
    messages: list[Letter] = field(default_factory=list)
    """The unread ones, the oldest first."""
    taken: dict[int, Letter] = field(default_factory=dict)
    has_returned: bool = False
    outcome: Message | None = None
    refusals: dict[int, str] = field(default_factory=dict)
    """Why operations were refused whose answers the function has not received yet."""

    @property
    def lock(self) -> tuple[str, str] | None:
        return None if self.key is None else (self.function.rpartition(".")[0] or self.function, self.key)


class Engine:
    def __init__(self, apps: Sequence[App], now: int, is_strict: bool) -> None:
        self.now = now
        self.warnings: list[str] = []
        self._is_strict = is_strict
        self._sent_messages: dict[str, tuple[str, Letter]] = {}
        """The receiver and the message, by recipient, name and idempotency key."""
        self._held: defaultdict[tuple[str, str | None], list[Letter]] = defaultdict(list)
        """The messages that wait for the next call of a function and key."""
        self.calls: dict[str, CallState] = {}
        self.tables: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        self.colors: defaultdict[str, list[Message]] = defaultdict(list)
        self._apps = {name: app for app in apps for name in app._registry.definitions}
        self._queues: defaultdict[tuple[str, str], deque[CallState]] = defaultdict(deque)
        self._steps: list[tuple[int, int, Step, Wait | None]] = []
        self._order = itertools.count()

    def _schedule(self, step: Step, seconds: float = 0, wait: Wait | None = None) -> None:
        """A step that belongs to a wait is skipped once that is over."""
        due = self.now + max(0, math.ceil(round(seconds * 1000, 3)))
        heapq.heappush(self._steps, (due, next(self._order), step, wait))

    def _next_due(self) -> int | None:
        while self._steps and (wait := self._steps[0][3]) and not wait.is_open:
            heapq.heappop(self._steps)
        return self._steps[0][0] if self._steps else None

    async def run_until(self, time: int) -> None:
        while (due := self._next_due()) is not None and due <= time:
            self.now = due
            await heapq.heappop(self._steps)[2]()
        self.now = time

    async def run_to_end(self, call: CallState) -> None:
        for _ in range(_MAX_TIMERS_FOR_RESULT):
            due = self._next_due()
            if call.outcome or due is None:
                break
            await self.run_until(due)
        if not call.outcome:
            waits = ", ".join(f"a {wait.kind}" for wait in call.waits.values()) or "its key"
            raise Stuck(f"{call.function!r} does not end, but waits for {waits}: supply promises, signals and messages")

    def find_key_mismatch(self, fields: Message) -> str | None:
        """Says why the key of a `call` or `send` does not fit its function. Raises if the test lacks the function."""
        name = fields["function"]
        key = fields.get("key")
        app = self._apps.get(name)
        if app is None:
            raise Stuck(f"no app of this test has a function {name!r}: pass `Worker` another app with a stand-in")
        if isinstance(app._registry.definitions[name].handle, Keyed) == (key is not None):
            return None
        why = "it runs for a key, and none was given" if key is None else "it has no keys, and one was given"
        return f"cannot call {name!r}: {why}"

    def create(self, fields: Message, caller: Wait | None = None) -> CallState:
        """Makes a call from the fields of `call` or `send`."""
        name = fields["function"]
        call_id = hashlib.sha256(f"call {len(self.calls)}".encode()).hexdigest()[:32]
        call = self.calls[call_id] = CallState(
            call_id, name, fields.get("key"), fields["input"], self._apps[name], caller
        )
        self._schedule(functools.partial(self._arrive, call), fields.get("after", 0))
        return call

    async def _arrive(self, call: CallState) -> None:
        if call.outcome:
            return
        if call.lock:
            queue = self._queues[call.lock]
            if queue and call.caller and call.caller.is_open and self._waits_for(queue[0], call.caller.call):
                self._end(call, _DEADLOCK)
                return
            queue.append(call)
            if len(queue) > 1:
                return
        await self._begin(call)

    def _waits_for(self, call: CallState, other: CallState) -> bool:
        blockers = [wait.callee for wait in call.waits.values() if wait.callee]
        if call.lock and call in self._queues[call.lock] and self._queues[call.lock][0] is not call:
            blockers.append(self._queues[call.lock][0])
        return call is other or any(self._waits_for(blocker, other) for blocker in blockers)

    async def _begin(self, call: CallState) -> None:
        version = call.app._registry.version or 1
        start = {"function": call.function, "version": version, "id": call.id, "key": call.key, "input": call.input}
        start |= {"now": self.now, "revision": REVISION, "seed": call.id, "salt": 0}
        call.messages[:0] = self._held.pop((call.function, call.key), [])
        call.replayer = Replayer(call.app, start, functools.partial(self._warn, call))
        await self._take_turn(call, None)

    def _warn(self, call: CallState, text: str) -> None:
        warning = describe(call.function, text)
        if warning not in self.warnings:
            self.warnings.append(warning)
            if text.startswith(LOST_ERROR):
                # Test runners show warnings, but hide the log of a test that passes.
                warnings.warn(warning, RuntimeWarning, stacklevel=1)
            else:
                log_once(warning)
        if self._is_strict:
            raise Nondeterminism(warning)

    async def _take_turn(self, call: CallState, answer: Message | None) -> None:
        if call.outcome or not call.replayer:
            return
        if answer:
            call.refusals.pop(answer["op"], None)
        messages = await call.replayer.turn(answer and answer | {"now": self.now})
        is_unaware = False
        earlier_waits = list(call.waits.values())
        for message in messages:
            [(kind, fields)] = message.items()
            if kind == "end":
                for why in call.refusals.values():
                    self._warn(call, LOST_ERROR + why)
                self._end(call, _refuse_if_large("a result", fields.get("done")) or fields)
            elif kind == "observed":
                call.is_cancelling = False
            elif kind == "unaware":
                is_unaware = True
            elif kind == "drop" and fields["op"] in call.taken:
                call.messages.insert(0, call.taken.pop(fields["op"]))
            elif kind == "drop":
                wait = call.waits.pop(fields["op"], None)
                if wait and wait.callee and not wait.callee.replayer and wait.fields.get("after"):
                    self.cancel(wait.callee)
            elif is_unaware:
                is_unaware = False
                if kind == "effect":
                    idempotency_key(call.id, fields["name"], call.effect_counts)
                self._answer(call, fields, _CANCELLED | {"cancellation": True})
            elif kind != "idle":
                self._operate(call, kind, fields)
            elif fields.get("returned"):
                self._stop_retries(call)
        self._warn_of_waits(call, earlier_waits)
        self._deliver_signals(call)
        self._schedule_message(call)

    def _warn_of_waits(self, call: CallState, earlier: list[Wait]) -> None:
        receiving = {wait.fields["name"] for wait in earlier if wait.kind == "receive" and wait.is_open}
        known = set(earlier)
        for wait in call.waits.values():
            if wait.kind == "receive" and wait not in known and (name := wait.fields["name"]) in receiving:
                advice = "cancel the earlier wait, or go on using it"
                self._warn(call, f"it waits for a message {name!r}, which an earlier wait will take: {advice}")

    def _stop_retries(self, call: CallState) -> None:
        call.has_returned = True
        for wait in list(call.waits.values()):
            if wait.last_failure is not None:
                self.settle(wait, failure(wait.last_failure))

    def _answer(self, call: CallState, fields: Message, outcome: Message) -> None:
        self._schedule(functools.partial(self._take_turn, call, outcome | {"op": fields["op"]}))

    def settle(self, wait: Wait, outcome: Message) -> None:
        if wait.call.waits.pop(wait.fields["op"], None):
            if "fail" in outcome and wait.call.is_cancelling and not wait.fields.get("shield"):
                outcome = outcome | {"cancellation": True}
            self._answer(wait.call, wait.fields, outcome)

    def _operate(self, call: CallState, kind: str, fields: Message) -> None:
        try:
            if refusal := find_refusal(kind, fields) or ("function" in fields and self.find_key_mismatch(fields)):
                raise Refused(refusal, 400)
            if kind in WAITS:
                self._begin_wait(call, kind, fields)
            else:
                self._answer(call, fields, {"done": self._apply(kind, fields)})
        except Refused as error:
            call.refusals[fields["op"]] = str(error)
            self._answer(call, fields, failure(str(error)))

    def notify(self, fields: Message) -> str:
        """Sends a signal, and returns the id of the call that has it."""
        name, value = fields["name"], fields["value"]
        call = self._find_receiver(fields)
        if call.outcome and name not in call.signals:
            raise Refused(f"call {call.id} has ended, so it takes no signal", 409)
        first = call.signals.setdefault(name, value)
        if not _is_same_json(first, value):
            raise Refused(f"the signal {name!r} of call {call.id} has another value: use a new name", 409)
        self._deliver_signals(call)
        return call.id

    def post(self, fields: Message, idempotency_key: str | None = None) -> str:
        """Queues a message, and returns the id of the call that has it."""
        name, value = fields["name"], fields["value"]
        request = dumps([fields | {"value": None}, idempotency_key])
        if sent := self._sent_messages.get(request):
            if not _is_same_json(sent[1].value, value):
                raise Refused(f"the idempotency key {idempotency_key!r} has another message: use a new key", 409)
            if not sent[1].is_dropped:
                return sent[0]
        call = self._find_receiver(fields)
        if call.outcome:
            raise Refused(f"call {call.id} has ended, so it takes no message", 409)
        letter = Letter(name, value, len(dumps(value).encode()), is_for_key="id" not in fields)
        size = sum(each.size for each in call.messages) + letter.size
        if len(call.messages) >= _MAX_MESSAGES or size > _MAX_MESSAGE_BYTES:
            raise Refused(f"call {call.id} has too many unread messages: send it again later", 429)
        call.messages.append(letter)
        if idempotency_key is not None:
            self._sent_messages[request] = call.id, letter
        self._schedule_message(call)
        return call.id

    def _schedule_message(self, call: CallState) -> None:
        """It precedes all that is ready at the same time."""
        if call.messages:
            heapq.heappush(self._steps, (self.now, -next(self._order), lambda: self._deliver_message(call), None))

    async def _deliver_message(self, call: CallState) -> None:
        """Takes the message in the same step as its turn, so that no wait is dropped in between."""
        waits = {wait.fields["name"]: op for op, wait in reversed(call.waits.items()) if wait.kind == "receive"}
        for index, letter in enumerate(call.messages):
            if letter.name in waits and not call.has_returned:
                op = waits[letter.name]
                del call.messages[index], call.waits[op]
                call.taken[op] = letter
                await self._take_turn(call, {"op": op, "done": letter.value})
                return

    def _find_receiver(self, fields: Message) -> CallState:
        if "id" in fields:
            if fields["id"] not in self.calls:
                raise Refused(f"there is no call {fields['id']!r}: check the id", 404)
            return self.calls[fields["id"]]
        for call in self.calls.values():
            if not call.outcome and (call.function, call.key) == (fields["function"], fields["key"]):
                return call
        raise Refused(f"{fields['function']!r} has no unfinished call for the key {fields['key']!r}: start one", 409)

    def _deliver_signals(self, call: CallState) -> None:
        for name, value in call.signals.items():
            for wait in list(call.waits.values()):
                if wait.kind == "signal" and wait.fields["name"] == name:
                    self.settle(wait, {"done": value})

    def _apply(self, kind: str, fields: Message) -> Any:
        match kind:
            case "read":
                return self.tables[fields["table"]].get(fields["key"])
            case "write":
                self.tables[fields["table"]][fields["key"]] = fields["value"]
            case "delete":
                self.tables[fields["table"]].pop(fields["key"], None)
            case "scan":
                return _scan(self.tables[fields["table"]], fields)
            case "send":
                return self.create(fields).id
            case "notify":
                self.notify(fields)
            case "post":
                self.post(fields)
            case "append":
                self.colors[fields["color"]] += [record | {"time": self.now} for record in fields["records"]]
            case "cancel" if fields["id"] in self.calls:
                self.cancel(self.calls[fields["id"]])
        return None

    def _begin_wait(self, call: CallState, kind: str, fields: Message) -> None:
        wait = call.waits[fields["op"]] = Wait(call, kind, fields)
        if wait.kind == "effect":
            wait.once = idempotency_key(call.id, fields["name"], call.effect_counts)
        if call.is_cancelling and not fields.get("shield"):
            self.settle(wait, _CANCELLED)
        elif wait.kind == "sleep":
            seconds = fields["seconds"] if "seconds" in fields else (fields["until"] - self.now) / 1000
            self._schedule(functools.partial(self._wake, wait), seconds, wait)
        elif wait.kind == "effect":
            self._schedule(functools.partial(self._attempt, wait, 1), 0, wait)
        elif wait.kind == "call":
            wait.callee = self.create(fields, wait)

    async def _wake(self, wait: Wait) -> None:
        self.settle(wait, _NULL)

    async def _attempt(self, wait: Wait, number: int) -> None:
        assert wait.call.replayer
        name = wait.fields["name"]
        retry = _DEFAULT_RETRY | wait.fields.get("retry", {})
        attempt = {"op": wait.fields["op"], "number": number, "name": name, "once": wait.once}
        outcome = await wait.call.replayer.attempt(attempt, retry["timeout"])
        if "done" in outcome:
            self.settle(wait, _refuse_if_large("an effect's result", outcome["done"]) or {"done": outcome["done"]})
        elif outcome.get("final") or number == retry.get("attempts") or wait.call.has_returned:
            self.settle(wait, failure(outcome["fail"]))
        elif number == _MAX_UNLIMITED_ATTEMPTS and "attempts" not in retry:
            raise Stuck(f"the effect {name!r} has failed {number} times, and would go on: {outcome['fail']}")
        else:
            wait.last_failure = outcome["fail"]
            pause = min(retry["first"] * retry["factor"] ** min(number - 1, 64), retry["longest"])
            self._schedule(functools.partial(self._attempt, wait, number + 1), outcome.get("after", pause), wait)

    def cancel(self, call: CallState) -> None:
        if call.outcome:
            return
        is_next = call.lock and self._queues[call.lock] and self._queues[call.lock][0] is call
        if not call.replayer and not is_next:
            self._end(call, _CANCELLED)
            return
        call.is_cancelling = True
        for wait in [wait for wait in call.waits.values() if not wait.fields.get("shield")]:
            if wait.callee:
                self.cancel(wait.callee)
            else:
                self.settle(wait, _CANCELLED)

    def _end(self, call: CallState, outcome: Message) -> None:
        call.outcome = outcome
        call.waits.clear()
        for letter in call.messages:
            if letter.is_for_key:
                self._held[call.function, call.key].append(letter)
            else:
                letter.is_dropped = True
        if call.lock and call in (queue := self._queues[call.lock]):
            held_key = queue[0] is call
            queue.remove(call)
            if held_key and queue:
                self._schedule(functools.partial(self._begin, queue[0]))
        if call.caller:
            self.settle(call.caller, outcome)


def _is_same_json(first: Any, second: Any) -> bool:
    return json.dumps(first, sort_keys=True) == json.dumps(second, sort_keys=True)


def _refuse_if_large(what: str, value: Any) -> Message | None:
    excess = find_large(what, value)
    return failure(excess) if excess else None


def _scan(table: dict[str, Any], fields: Message) -> Message:
    # Code points sort as their UTF-8 bytes do.
    after = fields.get("after")
    keys = sorted(key for key in table if key.startswith(fields["prefix"]) and (after is None or key > after))
    page = keys[: fields["limit"]]
    return {"entries": [[key, table[key]] for key in page], "next": page[-1] if len(page) < len(keys) else None}
