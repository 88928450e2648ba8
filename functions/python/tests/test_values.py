"""A value reaches a function as it was sent and is the same in each replay, or the call says why not."""

import asyncio
import datetime as dt
import enum
import functools
import itertools
import secrets
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from typing import Annotated, Any, Generic, NamedTuple, TypeVar

import pydantic
import pytest
from pydantic import BaseModel, Field, HttpUrl, PositiveInt, SecretStr

from flexlog_functions import App, Context, Failed, Function, KafkaRecord, Stuck, Table
from flexlog_functions._errors import Misuse
from flexlog_functions._fingerprint import memo_of
from flexlog_functions._results import record_plainly
from flexlog_functions._run import Run
from flexlog_functions.testing import Nondeterminism, Worker
from programs import Approved, Declined, Line, Size, echo
from test_functions import run
from wire import start

T = TypeVar("T")
NOON = dt.datetime(2030, 1, 1, 12, tzinfo=dt.timezone.utc)
DECLINED = Declined(order="17", reasons={"fraud"})


class Withdrawn(Approved): ...


class Login(BaseModel):
    password: SecretStr


class Counts(BaseModel):
    by_id: dict[int | str, int]


class Doubled(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda cents: cents * 2)]


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class Payment:
    amount: PositiveInt


class Row(NamedTuple):
    id: int
    at: dt.datetime


def receive(value: Any, hint: Any, is_raw: bool = False) -> list[Any]:
    """The input of a callee in each of its replays."""
    app = App()
    seen = []

    async def callee(ctx: Context, input: Any) -> None:
        seen.append(input)
        await ctx.sync()

    callee.__annotations__["input"] = hint
    function = app.function()(callee)

    async def main(ctx: Context) -> None:
        await ctx.call(Function("callee") if is_raw else function, value)

    run(main, app)
    return seen


def receive_result(value: Any, hint: Any) -> list[Any]:
    async def main(ctx: Context) -> Any:
        return value

    main.__annotations__["return"] = hint
    return [run(main)]


@pytest.mark.parametrize("transfer", [receive, receive_result])
@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (DECLINED, Approved | Declined),
        ([DECLINED], list[Approved] | list[Declined]),
        (Box(DECLINED), Box[Approved | Declined | None]),
        (HttpUrl("https://example.com/"), HttpUrl),
        (Payment(5), Payment),
    ],
)
def test_a_value_arrives_unchanged(transfer: Callable[..., Any], value: Any, hint: Any) -> None:
    assert transfer(value, hint)[0] == value


@pytest.mark.parametrize("transfer", [receive, receive_result])
@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (Withdrawn(order="17"), Approved | Withdrawn),
        (Withdrawn(order="17"), Approved),
        (Box(NOON), Box[str | dt.datetime]),
        (Size.SMALL, str | Size),
        ("1.0", Decimal | str),
        (Login(password=SecretStr("sesame")), Login),
        ([Login(password=SecretStr("sesame"))], Any),
        (Counts(by_id={1: 2}), Counts),
        (Doubled(cents=1), Doubled),
        (2**53 + 1, float),
    ],
)
def test_a_value_that_would_change_is_not_sent(transfer: Callable[..., Any], value: Any, hint: Any) -> None:
    with pytest.raises(Stuck, match=r"would read back|asterisks"):
        transfer(value, hint)


@pytest.mark.parametrize(
    ("value", "hint"),
    [(-5, PositiveInt), ([-5], list[Annotated[int, Field(gt=0)]]), ({"amount": -5}, Payment | None)],
)
def test_constraints_hold(value: Any, hint: Any) -> None:
    with pytest.raises(Failed, match="greater than 0"):
        receive(value, hint)


def new_id() -> str:
    return f"order-{uuid.uuid4().hex}"


def classes_with(hint: Any, factory: Callable[[], Any]) -> list[Any]:
    model = pydantic.create_model("Order", made=(hint, Field(default_factory=factory, alias="Made")))
    plain = make_dataclass("Order", [("made", hint, field(default_factory=factory))])
    outer = pydantic.create_model("Outer", order=(model, Field(default_factory=model)))
    return [model, plain, outer, pydantic.dataclasses.dataclass(plain)]


@pytest.mark.parametrize(
    ("hint", "factory", "part"),
    [
        (uuid.UUID, uuid.uuid4, "UUID"),
        (str, lambda: new_id().upper(), "ORDER-"),
        (dt.datetime, lambda: dt.datetime.now(dt.timezone.utc) + dt.timedelta(days=1), "2030, 1, 2"),
        (dt.datetime, functools.partial(dt.datetime.now, dt.timezone.utc), "2030, 1, 1"),
        (int, lambda: int(time.time()), "1893456000"),
        (list[int], list, "[]"),
    ],
)
def test_a_generated_default_has_one_value(hint: Any, factory: Callable[[], Any], part: str) -> None:
    for kind in classes_with(hint, factory):
        first, *replays = receive([{}, {}], list[kind])  # type: ignore[valid-type]
        assert replays == [first, first]
        assert part in repr(first)
        assert (first[0] != first[1]) == (hint in (uuid.UUID, str))


def test_a_default_that_cannot_be_repeated_matters_only_if_it_is_used() -> None:
    class Private(BaseModel):
        _made: str = pydantic.PrivateAttr(default_factory=secrets.token_hex)

    for kind in [*classes_with(str, secrets.token_hex), Private]:
        assert len(receive([{}, {}], list[kind], is_raw=True)) == 3  # type: ignore[valid-type]


@pytest.mark.parametrize("is_in_effect", [False, True])
@pytest.mark.parametrize("use", [repr, lambda order: order, lambda order: "#" + order.made, lambda order: {order.made}])
def test_using_a_default_that_cannot_be_repeated_is_stuck(use: Callable[[Any], Any], is_in_effect: bool) -> None:
    async def main(ctx: Context) -> Any:
        await ctx.write(Table[Any]("t"), "k", {})
        order = await ctx.read(Table[kind]("t"), "k")  # type: ignore[valid-type]
        return await ctx.run("use", use, order) if is_in_effect else use(order)

    for kind in classes_with(str, secrets.token_hex)[:2]:  # noqa: B007
        with pytest.raises(Stuck, match=r"made'\] reads as .* would change in a replay|could not be recorded"):
            run(main)


def test_a_stored_row_that_lacks_a_generated_field_has_one_value() -> None:
    kind = classes_with(uuid.UUID, uuid.uuid4)[0]

    async def main(ctx: Context) -> Any:
        await ctx.write(Table[Any]("t"), "k", {})
        return await ctx.read(Table[kind]("t"), "k")  # type: ignore[valid-type]

    assert uuid.UUID(run(main)["Made"]).version == 4


@pytest.mark.parametrize(
    "value",
    [
        DECLINED,
        {"id": 7, "at": NOON, 5: (b"\xff", float("nan"))},
        [Row(7, NOON), Box(Line(Size.SMALL, Decimal("1.10")))],
        (Size.SMALL,),
        {"flexlog.python": ["json", 1]},
    ],
)
def test_an_effect_without_a_hint_returns_what_it_made(value: Any) -> None:
    async def main(ctx: Context) -> str:
        return repr(await ctx.run("make", lambda: value))

    assert run(main) == repr(value)


def test_a_result_that_cannot_be_recorded_matters_only_if_it_is_used() -> None:
    app = App()
    posts = itertools.count(1)

    @app.function()
    async def main(ctx: Context, uses: bool) -> int:
        number, response = await ctx.run("post", lambda: (next(posts), object()))
        return 0 if uses and response else number

    assert Worker(app).call(main, False) == 1
    with pytest.raises(Stuck, match=r"could not be recorded.*--answer"):
        Worker(app).call(main, True)
    assert next(posts) == 3


def fetcher(customer: str) -> Callable[[], str]:
    return lambda: customer


@pytest.mark.parametrize(
    "fetch",
    [
        lambda ctx, customer: ctx.run("fetch", str, customer),
        lambda ctx, customer: ctx.run("fetch", str, [{"box": Box(customer)}]),
        lambda ctx, customer: ctx.run("fetch", lambda: customer),
        lambda ctx, customer: ctx.run("fetch", lambda bound=customer: bound),
        lambda ctx, customer: ctx.run("fetch", functools.partial(str, object=customer)),
        lambda ctx, customer: ctx.run("fetch", Approved(order=customer).model_dump),
        lambda ctx, customer: ctx.run("fetch", fetcher(customer)),
    ],
)
def test_effects_that_change_places_are_noticed(fetch: Callable[[Context, str], Awaitable[Any]]) -> None:
    customers = ["ann", "bob"]

    async def main(ctx: Context) -> None:
        customers.reverse()
        for customer in customers:
            await fetch(ctx, customer)

    with pytest.raises(Nondeterminism, match="arguments"):
        run(main)


def test_state_that_outlives_the_call_is_not_compared() -> None:
    sent: list[int] = []

    async def helper(ctx: Context) -> None:
        await ctx.run("a", lambda: sent.append(1))

    async def main(ctx: Context) -> None:
        client = object()
        await helper(ctx)
        await ctx.run("b", lambda spy, _: spy.append(2), sent, client)

    run(main)
    assert sent == [1, 2]


def test_what_a_call_makes_once_for_its_effects_is_not_compared() -> None:
    async def main(ctx: Context) -> list[str]:
        await ctx.sync()
        token = secrets.token_hex()
        began = time.time()
        log: list[object] = []

        async def post(customer: str) -> str:
            log.append((token, began))
            return customer

        return [await ctx.run("post", post, customer) for customer in ("ann", "bob")]

    assert run(main) == ["ann", "bob"]


def test_the_fingerprint_is_fixed_and_bounded() -> None:
    cycle: list[Any] = []
    cycle += [cycle] * 1000
    arguments = "é", 1, 1.5, NOON, DECLINED.model_copy(), Size.SMALL, cycle
    # Calls in progress depend on this very text.
    assert (
        memo_of(str, arguments, None, None, {})
        == "~0 e048d3e ~6d12cf46 ~875c9bba c77fa53a 918911df 3f39b042 91fad2ab 1b0ecf0b 27787f52"
    )
    assert len(memo_of(str, ([[list(range(7))] * 7],) * 99, None, None, {})) < 1024


def test_a_kafka_record_has_its_key_and_headers() -> None:
    headers = [{"name": "a", "text": "é"}, {"name": "a", "base64": "/w=="}, {"name": "b"}]
    sent = {"color": "c", "number": "1.0", "tags": [], "text": "v", "topic": "t", "partition": 3, "headers": headers}
    record = receive(sent | {"key_base64": "/w=="}, KafkaRecord)[0]
    assert (record.data, record.key_data, record.partition) == (b"v", b"\xff", 3)
    assert [header.data for header in record.headers] == ["é".encode(), b"\xff", None]


def test_an_earlier_worker_gets_no_envelope() -> None:
    assert record_plainly({"sizes": [Size.SMALL]}, dict[str, Any], "e") == {"sizes": [Size.SMALL.value]}
    for value, hint in (Size.SMALL, str | Size), (b"", Any), (DECLINED, Any):
        with pytest.raises(Misuse, match=r"newer workers.*--answer"):
            record_plainly(value, hint, "e")


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Sku(str):
    def __repr__(self) -> str:
        return f"Sku({self})"


@pytest.mark.parametrize(
    "value", [Size.SMALL, Rights.READ | Rights.WRITE, Sku("a"), Counter([Size.SMALL]), {Size.SMALL: [1, Rights.READ]}]
)
def test_a_result_that_equals_its_json_keeps_its_class(value: Any) -> None:
    cases: list[Any] = [(value, Any), ({"a": value}, dict[str, Any]), (Box(value), Box), ((value,), tuple)]

    async def main(ctx: Context) -> str:
        return repr([await ctx.run("make", echo, each, returns=hint) for each, hint in cases])

    assert run(main) == repr([each for each, _ in cases])


def test_an_enum_that_the_function_defines_keeps_its_class() -> None:
    async def main(ctx: Context) -> bool:
        class Status(enum.IntEnum):
            DECLINED = 1

        return await ctx.run("charge", lambda: Status.DECLINED) is Status.DECLINED

    assert run(main)


def test_a_generated_uuid_needs_the_seed() -> None:
    kind = classes_with(uuid.UUID, uuid.uuid4)[1]

    def made(seed: str | None) -> Any:
        return Run(start("f", seed=seed)["start"], print, None, True).read({}, kind, "it").made

    assert made("a") == made("a") != made("b")
    assert type(made(None)) is not uuid.UUID


def test_the_only_effect_of_a_name_may_take_fresh_arguments() -> None:
    def post(customer: str, *_fresh: object) -> str:
        return customer

    async def helper(ctx: Context) -> str:
        return await ctx.run("mail", post, "b", time.time_ns())

    async def main(ctx: Context) -> list[str]:
        done = [await ctx.run("charge", post, "a", secrets.token_hex()), await asyncio.create_task(helper(ctx))]
        return done + [await ctx.run(f"post {each}", post, each, secrets.token_hex()) for each in "cd"]

    assert run(main) == list("abcd")
