"""The handler protocol, message by message, through the ASGI interface."""

import asyncio
import cProfile
import functools
import gc
import json
import pstats
import re
import weakref
from collections.abc import Callable, Coroutine, Mapping, MutableMapping
from typing import Any
from unittest.mock import ANY

import pytest

from flexlog_functions import App, Cancelled, Context, Limit, Retry, Table, current_attempt
from flexlog_functions._drain import drain_of_loop
from wire import CALL, CONTENT_TYPE, NOW, Message, Signer, answer, attempt, start

KEY = "new key"
IDLE: Message = {"idle": {}}
DESCRIBE: Message = {"describe": {}}
COUNTS = Table[int]("counts")

app = App(signing_keys=f"old key, {KEY}")
unsigned = App(allow_unsigned=True)
aborted: list[str] = []
contexts: weakref.WeakSet[Context] = weakref.WeakSet()


async def identify() -> str:
    return f"{current_attempt().idempotency_key} {current_attempt().traceparent}"


async def hang() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        aborted.append(f"{current_attempt().number} {current_attempt().is_aborted}")


@app.function()
async def greet(ctx: Context, name: str) -> str:
    return f"{name} {await ctx.run('mail', identify)}"


@app.function()
async def limited(ctx: Context) -> None:
    await ctx.run("mail", identify, retry=Retry(attempts=2))


@app.function()
async def hurry(ctx: Context) -> None:
    contexts.add(ctx)
    await ctx.race(ctx.run("hang", hang), ctx.sleep(1))
    await ctx.promise()


@app.function()
async def regret(ctx: Context) -> None:
    ctx.run("hang", hang).cancel()
    await ctx.promise()


@unsigned.function()
async def echo(ctx: Context, value: Any) -> Any:
    return [value, await ctx.promise()]


@app.function()
async def undo(ctx: Context) -> None:
    promise = ctx.promise()
    await ctx.sync()
    try:
        await promise
    except Cancelled:
        await ctx.shielded().sleep(1)


@app.function()
async def steps(ctx: Context, count: int) -> int:
    async def step(index: int) -> None:
        await ctx.write(COUNTS, "count", index)

    for index in range(count):
        await step(index)
    return len(await asyncio.gather(*map(step, range(count))))


class Request:
    """An open request to an ASGI application."""

    def __init__(self, app: App = app, headers: Mapping[str, str] | None = None, method: str = "POST") -> None:
        self.signer = Signer(KEY)
        headers = self.signer.headers if headers is None else headers
        encoded = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        self.input: asyncio.Queue[MutableMapping[str, Any]] = asyncio.Queue()
        self.output: asyncio.Queue[MutableMapping[str, Any]] = asyncio.Queue()
        scope = {"type": "http", "method": method, "headers": encoded}
        self.task = asyncio.create_task(app(scope, self.input.get, self.output.put))
        self.status = 0

    def write(self, body: bytes, more: bool = True) -> None:
        self.input.put_nowait({"type": "http.request", "body": body, "more_body": more})

    async def read(self) -> list[Any]:
        """The lines of the response's next write."""
        message = await self.output.get()
        if not self.status:
            self.status = message["status"]
            message = await self.output.get()
        return [line and json.loads(line) for line in message["body"].splitlines()]

    async def exchange(self, *messages: Message) -> list[Any]:
        self.write(self.signer.line(*messages))
        return await self.read()


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**arguments: Any) -> None:
        asyncio.run(test(**arguments))

    return run


@pytest.fixture(autouse=True)
def forget_instant_effects() -> None:
    """Otherwise an earlier test decides whether an effect shares the write of its turn."""
    app._registry.is_instant.clear()


@in_loop
async def test_the_example_of_the_specification() -> None:
    request = Request()
    assert await request.exchange(start("greet", "ann")) == [{"effect": {"op": 0, "name": "mail", "memo": ANY}}, IDLE]
    assert await request.exchange(attempt(0, "mail")) == [{"attempted": {"op": 0, "number": 1, "done": "key None"}}]
    request.write(b"\n")
    assert await request.read() == [b""]
    assert await request.exchange(answer(0, "sent", unknown=1)) == [{"end": {"done": "ann sent"}}]
    await request.task


@in_loop
async def test_an_eager_effect_begins_once_its_turn_is_sent_unless_its_attempts_are_limited() -> None:
    request = Request()
    turn = await request.exchange(start("greet", "ann", eager=True, traceparent="trace"))
    assert turn == [{"effect": {"op": 0, "name": "mail", "memo": ANY, "started": True}}, IDLE]
    assert await request.read() == [{"attempted": {"op": 0, "number": 1, "done": f"{CALL}-ec90e52e-0 trace"}}]
    retry = {"attempts": 2, "first": 0.1, "factor": 2, "longest": 60, "timeout": 600}
    replies = await Request().exchange(start("limited", eager=True))
    assert replies == [{"effect": {"op": 0, "name": "mail", "memo": ANY, "retry": retry}}, IDLE]


@in_loop
async def test_a_dropped_effect_is_aborted_and_not_attempted_again() -> None:
    aborted.clear()
    request = Request()
    await request.exchange(start("hurry", eager=True))
    assert await request.exchange(answer(1)) == [{"drop": {"op": 0}}, {"promise": {"op": 2}}, IDLE]
    replies = await request.exchange({"abort": {"op": 0, "number": 1}}, attempt(0, "hang", 2), answer(0))
    assert replies == [{"attempted": {"op": 0, "number": 2, "fail": "the function has dropped the effect"}}, IDLE]
    assert aborted == ["1 True"]
    request.write(b"", more=False)
    await request.task


@in_loop
async def test_an_eager_effect_that_its_turn_drops_is_reported() -> None:
    replies = await Request().exchange(start("regret", eager=True))
    assert replies[-1] == {"attempted": {"op": 0, "number": 1, "fail": "the function has dropped the effect"}}


@in_loop
async def test_a_drain_ends_waiting_streams_begins_no_attempt_and_refuses_requests() -> None:
    idle, busy = Request(), Request()
    await idle.exchange(start("undo"))
    await busy.exchange(start("limited"))
    busy.write(busy.signer.line(attempt(0, "mail")))
    drain_of_loop().begin()
    for request in idle, busy:
        assert await request.read() == [{"stopping": {}}]
        await request.task
    late = Request()
    assert "shutting down" in (await late.read())[0]["error"]
    assert late.status == 503


@in_loop
async def test_a_request_is_not_read_while_its_response_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flexlog_functions._session.MAX_UNSENT_LENGTH", 10)
    request = Request()
    for _ in range(3):
        request.write(request.signer.line(DESCRIBE))
    assert [len(await request.read()) for _ in range(3)] == [1, 1, 1]


@pytest.mark.parametrize(("text", "reason"), [(r'"\ud800"', "has a lone surrogate"), ("1e999", "is inf")])
@in_loop
async def test_a_callers_value_that_python_cannot_send_back_fails_the_call(text: str, reason: str) -> None:
    for messages in [start("echo", ["?"])], [start("echo"), answer(0, ["?"])]:
        request = Request(unsigned, {"Content-Type": CONTENT_TYPE})
        request.write(f"{json.dumps(messages)}\n".replace('"?"', text).encode())
        assert f"at [0] {reason}" in (await request.read())[-1]["end"]["fail"]["message"]


@in_loop
async def test_a_disconnection_aborts_effects_and_frees_the_run() -> None:
    aborted.clear()
    request = Request()
    request.write(request.signer.line(start("hurry"), attempt(0, "hang")), more=False)
    await request.read()
    assert not request.task.done()
    request.input.put_nowait({"type": "http.disconnect"})
    await request.task
    assert aborted == ["1 True"]
    gc.collect()
    assert not contexts


@in_loop
async def test_a_cancellation_is_observed_when_code_awaits_it() -> None:
    request = Request()
    await request.exchange(start("undo"))
    failure = {"op": 0, "now": NOW, "fail": {"kind": "cancelled", "message": "cancelled"}, "cancellation": True}
    assert await request.exchange({"answer": failure}) == [IDLE]
    replies = await request.exchange(answer(1))
    assert replies == [{"observed": {}}, {"sleep": {"op": 2, "seconds": 1, "shield": True}}, IDLE]


@in_loop
async def test_lines_may_be_split_anywhere() -> None:
    request = Request()
    for byte in request.signer.line(start("greet", "é")):
        request.write(bytes([byte]))
    await request.read()
    assert await request.exchange(answer(0, "😀")) == [{"end": {"done": "é 😀"}}]


@in_loop
async def test_the_manifest_has_the_version_and_the_limits() -> None:
    versioned = App(version=7, signing_keys=[KEY])

    @versioned.keyed("account.add", limits=[Limit.concurrency(10), Limit.rate(5, 60, per="key")])
    async def add(ctx: Context) -> None: ...

    limits = [{"concurrency": 10}, {"rate": 5, "seconds": 60, "per": "key"}]
    functions = [{"name": "account.add", "keyed": True, "limits": limits}]
    manifest = {"protocol": 2, "revision": 3, "sdk": "python/0.2.0", "version": 7}
    manifest |= {"streaming": True, "functions": functions}
    request = Request(versioned)
    assert await request.exchange(DESCRIBE, DESCRIBE) == [{"manifest": manifest}] * 2
    [reply] = await request.exchange(start("account.add", version=6))
    assert "began on version 6, but this URL now serves version 7" in reply["stuck"]["message"]


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([start("absent")], "has no function 'absent'"),
        ([answer(0)], "unexpected message 'answer'"),
        ([{"new": {}}], "unexpected message 'new'"),
        ([{"start": 5}], "cannot be read"),
        ([{}], "cannot be read"),
        ([start("greet", "ann"), start("greet", "ann")], "unexpected message 'start'"),
        ([start("greet", "ann"), attempt(0, "charge")], "was the effect 'charge'"),
        ([start("hurry"), attempt(1, "hang")], "was the effect 'hang'"),
        ([start("greet", "ann"), answer(0, 5)], "the result of the effect 'mail' is 5"),
    ],
)
@in_loop
async def test_what_cannot_be_run_is_stuck(messages: list[Message], reason: str) -> None:
    request = Request()
    assert reason in (await request.exchange(*messages))[-1]["stuck"]["message"]
    await request.task


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda line: line.replace(b"describe", b"describx"), "wrong MAC"),
        (lambda line: line + line, "wrong MAC"),
        (lambda line: line[65:], "wrong MAC"),
        (lambda line: line[:-1], "ends within a line"),
        (lambda _: b" " * (17 * 2**20), "more than 16 MiB"),
    ],
)
@in_loop
async def test_a_damaged_line_is_stuck(damage: Callable[[bytes], bytes], reason: str) -> None:
    request = Request()
    request.write(damage(request.signer.line(DESCRIBE)), more=False)
    assert reason in (await request.read())[-1]["stuck"]["message"]


@in_loop
async def test_requests_are_refused_with_a_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("FLEXLOG_SIGNING_KEY", raising=False)
    for request, status, reason in [
        (Request(App()), 401, "has no signing key"),
        (Request(App(signing_keys=" ,"), Signer("").headers), 401, "has no signing key"),
        (Request(headers={"Content-Type": CONTENT_TYPE}), 401, "is not signed"),
        (Request(headers={"Content-Type": CONTENT_TYPE, "FlexLog-Signature": "é,=,t"}), 401, "matches no key"),
        (Request(headers=Signer("other").headers), 401, "matches no key"),
        (Request(headers=Signer(KEY, skew=-400).headers), 401, "five minutes"),
        (Request(headers=Signer(KEY, skew=400).headers), 401, "five minutes"),
        (Request(headers=Signer(KEY).headers | {"Content-Type": "application/json"}), 415, "deploy URL"),
        (Request(headers={"Content-Type": "application/json"}), 415, "is a handler"),
        (Request(method="GET"), 405, "only POST"),
    ]:
        [problem] = await request.read()
        assert (request.status, reason in problem["error"]) == (status, True), problem


@in_loop
async def test_keys_come_from_the_environment_or_are_not_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLEXLOG_SIGNING_KEY", f"{KEY},other")
    assert "manifest" in (await Request(App()).exchange(DESCRIBE))[0]
    request = Request(App(allow_unsigned=True), {"Content-Type": CONTENT_TYPE})
    request.write(b'[{"describe":{}}]\n' + Signer("any").line(DESCRIBE))
    assert [list(reply) for reply in await request.read()] == [["manifest"]] * 2


@in_loop
async def test_ten_times_the_steps_cost_ten_times_the_calls() -> None:
    async def cost(count: int) -> int:
        with cProfile.Profile() as profile:
            replies = await Request().exchange(start("steps", count), *map(answer, range(2 * count)))
        assert replies[-1] == {"end": {"done": count}}
        calls: int = pstats.Stats(profile).total_calls  # type: ignore[attr-defined]
        return calls

    assert await cost(1000) <= 10.5 * await cost(100)


def test_wrong_declarations_are_refused() -> None:
    async def function(ctx: Context) -> None: ...

    untyped: Any = App()
    untyped.function()(function)
    declarations: list[tuple[Callable[[], object], str]] = [
        (lambda: untyped.function()(function), "two functions are named"),
        (lambda: untyped.function(function), "lacks its parentheses"),
        (lambda: untyped.function("sync")(lambda ctx: None), "expected `async def"),
        (lambda: untyped.function("f", limits=[Limit.concurrency(1, per="key")])(function), "but no key"),
        (lambda: Limit.rate(1, per="customer"), "such as '/customer'"),
        (lambda: Limit.concurrency(0), "invalid concurrency"),
        (lambda: Retry(attempts=0), "invalid number of attempts"),
    ]
    for declare, reason in declarations:
        with pytest.raises((TypeError, ValueError), match=reason):
            declare()


@in_loop
async def test_a_triggered_call_is_stuck_if_its_input_has_another_type() -> None:
    batches = App(allow_unsigned=True)

    @batches.function()
    async def count(_: Context, texts: list[str]) -> int:
        return len(texts)

    async def reply(input: object, **more: bool) -> Any:
        request = Request(batches)
        request.write(json.dumps([start("count", input, **more)]).encode() + b"\n")
        return (await request.read())[0]

    assert "needs --batch" in (await reply({}, triggered=True))["stuck"]["message"]
    assert "fail" in (await reply({}))["end"]
    assert "lone surrogate" in (await reply(["\ud800"], triggered=True))["end"]["fail"]["message"]
    assert await reply(["a"], triggered=True) == {"end": {"done": 1}}


@pytest.mark.parametrize("is_dropped", [False, True])
@in_loop
async def test_a_running_attempt_outlasts_its_function(is_dropped: bool) -> None:
    own = App(signing_keys=KEY)
    may_end = asyncio.Event()
    has_ended = asyncio.Event()

    async def transfer() -> None:
        await may_end.wait()
        has_ended.set()
        raise OSError("down")

    @own.function()
    async def main(ctx: Context) -> int:
        effect = ctx.run("transfer", transfer)
        await ctx.promise()
        if is_dropped:
            effect.cancel()
        return 7

    request = Request(own)
    await request.exchange(start("main", eager=True))
    replies = await request.exchange(answer(1))
    if is_dropped:
        request.input.put_nowait({"type": "http.disconnect"})
    may_end.set()
    if not is_dropped:
        assert replies == [{"idle": {"returned": True}}]
        failure = {"fail": "OSError: down", "final": True, "stack": ANY}
        assert await request.read() == [{"attempted": {"op": 0, "number": 1, **failure}}]
        replies = await request.exchange(answer(0, fail={"kind": "failed", "message": "down"}))
    assert replies[-1] == {"end": {"done": 7}}
    await request.task
    assert has_ended.is_set()


@pytest.mark.parametrize("revision", [None, 1])
@in_loop
async def test_a_worker_below_the_revision_is_refused_with_the_upgrade_step(revision: int | None) -> None:
    message = start("greet", "ann", revision=revision)
    if revision is None:
        del message["start"]["revision"]
    request = Request()
    [reply] = await request.exchange(message, attempt(0, "mail"))
    assert re.search(r"workers of 0\.1\.3 or later: upgrade all workers, then run .*retry --stuck", reply["refused"])
    assert len(json.dumps(reply)) <= 200
    await request.task


@in_loop
async def test_a_reaction_does_not_let_an_earlier_wait_of_its_turn_through() -> None:
    own = App(signing_keys=KEY)

    @own.function()
    async def main(ctx: Context) -> None:
        lost = ctx.promise()
        await ctx.sync()
        ctx.run("ship", identify)
        try:
            await lost
        finally:
            await ctx.sync()

    failure = answer(0, fail={"kind": "cancelled", "message": "cancelled"}, cancellation=True)
    replies = await Request(own).exchange(start("main"), failure, answer(1))
    assert replies[-3:] == [{"effect": {"op": 2, "name": "ship", "memo": ANY}}, {"sync": {"op": 3}}, IDLE]


@pytest.mark.parametrize(("instant_seconds", "lines"), [(0, 2), (3600, 3)])
@in_loop
async def test_only_an_instant_effect_shares_the_write_of_its_turn(
    instant_seconds: float, lines: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flexlog_functions._session._INSTANT_SECONDS", instant_seconds)
    first = Request()
    await first.exchange(start("greet", "ann", eager=True))
    await first.read()
    assert len(await Request().exchange(start("greet", "ann", eager=True))) == lines


@in_loop
async def test_a_repeated_wait_for_a_signal_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    own = App(signing_keys=KEY)

    @own.function()
    async def loops(ctx: Context) -> None:
        ctx.signal("dropped").cancel()
        for name in "dropped", "say", "say", "say":
            await ctx.signal(name)

    for _ in range(2):
        await Request(own).exchange(start("loops"), *map(answer, range(1, 5)))
    [warning] = caplog.messages
    assert "waits again for the signal 'say'" in warning


@in_loop
async def test_the_worker_gets_each_warning_once() -> None:
    own = App(signing_keys=KEY)

    @own.function()
    async def main(ctx: Context) -> list[str]:
        return [await ctx.run("mail", str, "new") for _ in range(2)]

    replies = await Request(own).exchange(start("main"), answer(0, "a", memo=".0.1"), answer(1, "b", memo=".0.2"))
    warnings = [each["warning"]["message"] for each in replies if "warning" in each]
    assert [text.partition(" than")[0] for text in warnings] == ["its effect 'mail' has other arguments"]
    assert replies[-1] == {"end": {"done": ["a", "b"]}}


faulty = App(signing_keys=KEY)


def parse_reply(text: str) -> Any:
    return json.loads(text)


@faulty.function()
async def fail(ctx: Context, how: str) -> Any:
    match how:
        case "library":
            parse_reply("<html>")
        case "effect":
            await ctx.run("parse", parse_reply, "<html>")
        case "read":
            await ctx.read(COUNTS, "k")
        case "result":
            return float("nan")
    return None


@in_loop
async def test_an_error_in_a_library_names_the_applications_line_and_has_a_stack() -> None:
    [reply] = await Request(faulty).exchange(start("fail", "library"))
    places = r"\(in parse_reply, \S*test_protocol.py:\d+; raised in raw_decode, \S*decoder.py:\d+\)$"
    assert re.search(places, reply["stuck"]["message"])
    assert re.search(r"in fail\n.*in parse_reply\n.*JSONDecodeError", reply["stuck"]["stack"], re.DOTALL)

    request = Request(faulty)
    await request.exchange(start("fail", "effect"))
    [reply] = await request.exchange(attempt(0, "parse"))
    assert reply["attempted"]["fail"] == "JSONDecodeError: Expecting value: line 1 column 1 (char 0)"
    assert "in parse_reply\n" in reply["attempted"]["stack"]


@pytest.mark.parametrize(
    ("messages", "has_crashed"),
    [
        ([start("fail", "library")], True),
        ([start("fail", 5, triggered=True)], True),
        ([start("absent")], False),
        ([start("fail", "read"), answer(0, "text")], False),
        ([start("fail", "effect"), attempt(0, "other")], False),
        ([start("fail", "result")], False),
    ],
)
@in_loop
async def test_only_a_fault_of_the_function_or_its_input_is_a_crash(messages: list[Message], has_crashed: bool) -> None:
    assert (await Request(faulty).exchange(*messages))[-1]["stuck"]["crashed"] is has_crashed
