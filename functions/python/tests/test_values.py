"""A value reaches a function as it was sent and is the same in each replay, or the call says why not."""

import asyncio
import copy
import datetime as dt
import email.utils
import enum
import functools
import itertools
import logging
import os
import random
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
from flexlog_functions._fingerprint import Memos
from flexlog_functions._json import from_json
from flexlog_functions._results import restore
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


class Revealed(BaseModel):
    password: Annotated[SecretStr, pydantic.PlainSerializer(SecretStr.get_secret_value, when_used="json")]


class Loose(BaseModel):
    value: Any = Field(serialization_alias="Value")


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


@dataclass
class Crate:
    item: int
    lock: asyncio.Lock | None = field(default=None, init=False)


class Row(NamedTuple):
    id: int
    at: dt.datetime


def receive(value: Any, hint: Any, is_raw: bool = False, strict: bool = False) -> list[Any]:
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

    caller = app.function()(main)
    Worker(app, strict=strict).call(caller, None)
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


class Rounded(BaseModel):
    total: float
    margin: int = Field(default=0, exclude=True)
    user_name: str = Field(default="", serialization_alias="userName")

    @pydantic.field_serializer("total")
    def cents(self, total: float) -> float:
        return round(total, 2)


class Outcome(BaseModel):
    price: Rounded
    verdict: "Approved | Later"


class Later(BaseModel):
    order: str


@dataclass
class Tally:
    items: list[int]
    seen: int = field(default=0, init=False)

    def __eq__(self, other: Any) -> bool:
        return bool(self.items == other.items)


ROUNDED = Rounded(total=10 / 3, margin=2, user_name="ann")
COUNTED = Tally([1])
COUNTED.seen = 1


@pytest.mark.parametrize("transfer", [receive, receive_result])
@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (Withdrawn(order="17"), Approved | Withdrawn),
        ({"a": [Later(order="17")]}, dict[str, list[Approved] | list[Later]]),
        (Box(Later(order="17")), Box[Approved | Later | None]),
        (Outcome(price=ROUNDED, verdict=Later(order="17")), Outcome),
    ],
)
def test_a_class_that_would_arrive_as_another_member_is_not_sent(transfer: Any, value: Any, hint: Any) -> None:
    with pytest.raises(Stuck, match="would read back as Approved"):
        transfer(value, hint)


@pytest.mark.parametrize(("value", "hint"), [(Box(NOON), Box[str | dt.datetime]), ("1.0", Decimal | str)])
def test_an_input_that_would_arrive_as_another_member_is_not_sent(value: Any, hint: Any) -> None:
    with pytest.raises(Stuck, match="would read back"):
        receive(value, hint)


@pytest.mark.parametrize(
    ("value", "hint", "json", "warnings"),
    [
        (ROUNDED, Rounded, {"total": 3.33, "userName": "ann"}, 0),
        (ROUNDED, Approved | Rounded, {"total": 3.33, "userName": "ann"}, 0),
        (Withdrawn(order="17"), Approved, {"order": "17"}, 0),
        (Withdrawn(order="17"), Approved | Rounded, {"order": "17"}, 0),
        (Withdrawn(order="17"), BaseModel, {"order": "17"}, 0),
        (Revealed(password=SecretStr("sesame")), Revealed, {"password": "sesame"}, 0),
        (Doubled(cents=1), Doubled, {"cents": 2}, 0),
        (COUNTED, Tally, {"items": [1]}, 0),
        ({"a": {"order": "17"}}, dict[str, Approved] | None, {"a": {"order": "17"}}, 0),
        ({"at": NOON}, dict[str, str | dt.datetime], {"at": NOON.isoformat()}, 1),
        (Size.SMALL, str | Size, "s", 1),
    ],
)
def test_a_result_is_what_its_class_writes(value: Any, hint: Any, json: Any, warnings: int) -> None:
    async def main(ctx: Context) -> Any:
        return value

    main.__annotations__["return"] = hint
    app = App()
    app.function()(main)
    worker = Worker(app)
    assert worker.call(Function[None, Any]("main"), None) == json
    assert len(worker.warnings) == warnings


def test_an_input_is_what_its_class_writes_and_reads() -> None:
    assert receive(Rounded(total=10 / 3, margin=2), Rounded, strict=True)[0] == Rounded(total=3.33)
    assert receive({"cents": 1}, Doubled, strict=True)[0].cents == 2
    assert receive(Withdrawn(order="17"), Approved, strict=True)[0] == Approved(order="17")
    assert receive(COUNTED, Tally, strict=True)[0].items == [1]
    assert receive(Size.SMALL, str | Size)[0] == "s"


def send_message(value: Any, _hint: Any) -> None:
    async def main(ctx: Context) -> None:
        await ctx.send_message(ctx.id, "m", value)

    run(main)


@pytest.mark.parametrize("transfer", [receive, receive_result, send_message])
@pytest.mark.parametrize(
    ("value", "why"),
    [
        (SecretStr("sesame"), "asterisks"),
        (Login(password=SecretStr("sesame")), "asterisks"),
        (Box(pydantic.SecretBytes(b"sesame")), "asterisks"),
        (Loose(value={"a": {pydantic.Secret[int](5)}}), "asterisks"),
        (Loose(value=[float("nan")]), "which JSON lacks"),
    ],
)
def test_a_value_that_pydantic_would_replace_is_not_sent(transfer: Any, value: Any, why: str) -> None:
    with pytest.raises(Stuck, match=why):
        transfer(value, Any)


def receive_from_callee(value: Any, hint: Any) -> None:
    app = App()

    async def callee(ctx: Context) -> Any:
        return value

    callee.__annotations__["return"] = hint
    function = app.function()(callee)

    async def main(ctx: Context) -> None:
        await ctx.call(function, None)

    caller = app.function()(main)
    Worker(app).call(caller, None)


class Lowered(BaseModel):
    currency: Annotated[str, pydantic.AfterValidator(lambda text: text.lower())] = "EUR"


@pytest.mark.parametrize("transfer", [receive, receive_from_callee])
@pytest.mark.parametrize("value", [Doubled(cents=1), ROUNDED])
def test_a_model_that_its_own_class_would_read_changed_is_refused(transfer: Any, value: Any) -> None:
    transfer(Lowered(), Lowered)
    with pytest.raises(Stuck, match="would arrive changed"):
        transfer([value], list[type(value)])  # type: ignore[misc]


def stamp() -> str:
    return email.utils.formatdate()


def captured(read: Callable[[], float]) -> Callable[[], str]:
    return lambda: time.strftime("%Y", time.gmtime(read()))


class Stamped(BaseModel):
    due: pydantic.FutureDatetime
    before: str = ""
    after: str = ""
    day: Annotated[Any, pydantic.BeforeValidator(lambda value: value or dt.date.today().year)] = None
    closure: str = Field(default_factory=captured(time.time))
    formatted: str = Field(default_factory=lambda: time.strftime("%Y"))
    derived: str = Field(default_factory=lambda data: f"{data['before']} {dt.datetime.now().year}")
    late: int = 0
    _received: dt.datetime = pydantic.PrivateAttr(default_factory=dt.datetime.now)

    @pydantic.model_validator(mode="before")
    @classmethod
    def add_stamp(cls, fields: Any) -> Any:
        return {"before": stamp(), **fields}

    @pydantic.model_validator(mode="after")
    def check_due(self) -> "Stamped":
        assert isinstance(self.due, dt.datetime)
        assert self.due > dt.datetime.now(dt.timezone.utc)
        self.after = dt.datetime.now().isoformat()
        return self

    def model_post_init(self, _context: Any) -> None:
        self.late = time.gmtime().tm_year


@dataclass
class Job:
    stamped: Stamped
    year: int = 0

    def __post_init__(self) -> None:
        self.year = dt.datetime.now().year


def test_validators_and_constructors_see_the_calls_time() -> None:
    run = Run(start("f", seed="secret")["start"], pytest.fail, None)
    job = run.read({"stamped": {"due": "2024-01-01T00:00:00Z", "day": None}}, Job, "it")
    fields = job.stamped.model_dump(exclude={"due"})
    assert all("2023" in str(each) for each in [job.year, job.stamped._received, *fields.values()]), job
    assert Job(job.stamped).year > 2023
    with pytest.raises(TypeError, match="future"):
        run.read({"due": "2020-01-01T00:00:00Z"}, Stamped, "it")


class Shade(enum.Enum):
    DARK = "s"


@pytest.mark.parametrize(
    ("node", "hint", "value"),
    [
        (["class", "old:Paid", {"order": "17"}], Approved, Approved(order="17")),
        (["class", "old:No", {"order": "17", "reasons": ["fraud"]}], Approved | Declined, DECLINED),
        (["class", "old:Paid", {"order": "17"}], Approved | Later, None),
        (["class", "old:Paid", {"order": "17"}], Any, None),
        (["list", [["class", "old:Tone", "s"]]], list[Shade], [Shade.DARK]),
        (["fields", "old:Paid", {"order": ["json", "17"]}], Approved, Approved(order="17")),
        (["fields", "old:Crate", {"item": ["bytes", "/w=="]}], Box, Box(b"\xff")),
        (["fields", "old:Crate", {"item": ["class", "old:Tone", "s"]}], Box[Shade], Box(Shade.DARK)),
        (["fields", "old:R", {"id": ["json", 7], "at": ["json", 8]}], Row, (7, 8)),
    ],
)
def test_returns_names_the_successor_of_a_renamed_class(node: Any, hint: Any, value: Any) -> None:
    restored = restore({"flexlog.python": node}, hint, "it", from_json, None)
    if value is None:
        with pytest.raises(Misuse, match="no loaded module has: pass `returns=`"):
            repr(restored)
    else:
        assert restored == value


@pytest.mark.parametrize(
    ("value", "hint"),
    [(-5, PositiveInt), ([-5], list[Annotated[int, Field(gt=0)]]), ({"amount": -5}, Payment | None)],
)
def test_constraints_hold(value: Any, hint: Any) -> None:
    with pytest.raises(Failed, match="greater than 0"):
        receive(value, hint)


def test_constraints_that_pydantic_cannot_apply_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert receive({"item": 1}, Annotated[Crate, Field(description="a crate")])[0] == Crate(1)
    assert "are not checked" in caplog.text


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


@pytest.mark.parametrize(
    "factory",
    [
        secrets.token_hex,
        lambda: secrets.token_urlsafe(8),
        lambda: os.urandom(8).hex(),
        lambda: f"{random.randrange(10**12)} {secrets.randbelow(10**12)}",
        lambda: "".join(random.choices("abcdef", k=20)),
    ],
)
def test_a_random_default_has_one_value(factory: Callable[[], str]) -> None:
    for kind in classes_with(str, factory):
        first, *replays = receive([{}, {}], list[kind], is_raw=True, strict=True)  # type: ignore[valid-type]
        assert replays == [first, first]
        assert first[0] != first[1]


def test_a_default_that_cannot_be_repeated_is_a_warning_and_cannot_be_written() -> None:
    app = App()
    numbers = itertools.count()

    class Traced(BaseModel):
        writes: bool
        trace: int = Field(default_factory=numbers.__next__)

    @app.function()
    async def main(ctx: Context, input: Traced) -> str:
        logging.getLogger("shop").debug(f"got {input}")
        if input.writes:
            await ctx.write(Table[int]("traces"), "k", input.trace)
        return await ctx.run("ship", str, "shipped")

    raw = Function[Any, str]("main")
    worker = Worker(app)
    assert worker.call(raw, {"writes": False}) == "shipped"
    [warning] = worker.warnings
    assert "the field 'trace' of Traced reads as another value each time" in warning
    with pytest.raises(Nondeterminism, match="reads as another value"):
        Worker(app, strict=True).call(raw, {"writes": False})
    with pytest.raises(Nondeterminism, match="first sent"):
        worker.call(raw, {"writes": True})


class Address(BaseModel):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    city: str = ""


class Customer(BaseModel, extra="forbid", strict=True):
    address: "Address | Postbox | None" = None
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    created: pydantic.PastDatetime = Field(default_factory=lambda: dt.datetime.now(dt.timezone.utc))
    name: str = ""
    sent: list[str] = Field(default_factory=list)
    reference: str = Field(default_factory=lambda data: f"c-{data['id']}")

    @pydantic.field_validator("id")
    @classmethod
    def refuse_id(cls, _: uuid.UUID) -> uuid.UUID:
        raise ValueError("the id is read-only")

    @pydantic.model_validator(mode="after")
    def note_sent(self) -> "Customer":
        self.sent.extend(sorted(self.model_fields_set))
        return self


class Postbox(BaseModel):
    number: int
    id: uuid.UUID = Field(default_factory=uuid.uuid4)


@pytest.mark.parametrize("address", [{"city": "Rome"}, {"number": 7}])
def test_a_generated_default_is_neither_sent_nor_validated(address: Any) -> None:
    first, *replays = receive({"address": address}, Customer, is_raw=True, strict=True)
    assert replays == [first, first]
    assert first.model_dump(exclude_unset=True) == {"address": address}
    assert (first.sent, first.reference, first.created.year) == (["address"], f"c-{first.id}", 2030)
    with pytest.raises(Failed, match="read-only"):
        receive({"id": str(first.id)}, Customer, is_raw=True)


class Built(BaseModel):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class Folder(BaseModel):
    folders: "list[Folder]" = []
    home: Address = Field(default_factory=Address)
    built: Built | None = None
    id: str = Field(default_factory=new_id, validate_default=True)

    @pydantic.field_validator("id")
    @classmethod
    def shorten(cls, id: str) -> str:
        return id[:14]


@dataclass
class Drive:
    root: Folder
    id: uuid.UUID = field(default_factory=uuid.uuid4)


DRIVE = {"root": {"built": {}, "folders": [{}, {"id": "given"}]}}


def test_generated_defaults_are_those_of_0_1_2() -> None:
    run = Run(start("f", seed="secret")["start"], print, None)
    drive, second = (run.read(copy.deepcopy(DRIVE), Drive, "it") for _ in range(2))
    folders = [drive.root, *drive.root.folders]
    ids = [drive.id, drive.root.built.id, *(each.home.id for each in folders), second.id]
    assert [each.hex[:8] for each in ids] == ["9b040f7d", "6afbfe2e", "8ed05505", "bf652f63", "6361e723", "a9083582"]
    assert [each.id for each in folders] == ["order-d3acae65", "order-00925b4f", "given"]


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
        Memos(None).memo_of(str, arguments)
        == ".5caea3f9.e048d3e.~6d12cf46.~875c9bba.b6528550.918911df.3f39b042.798e3a07.1b0ecf0b"
        + ".~df2dbb5d" * 7
        + ".76b6a5e4"
    )
    assert len(Memos(None).memo_of(str, ([[list(range(7))] * 7],) * 99)) < 1024


def test_a_kafka_record_has_its_key_and_headers() -> None:
    headers = [{"name": "a", "text": "é"}, {"name": "a", "base64": "/w=="}, {"name": "b"}]
    sent = {"color": "c", "number": "1.0", "tags": [], "text": "v", "topic": "t", "partition": 3, "headers": headers}
    record = receive(sent | {"key_base64": "/w=="}, KafkaRecord)[0]
    assert (record.data, record.key_data, record.partition) == (b"v", b"\xff", 3)
    assert [header.data for header in record.headers] == ["é".encode(), b"\xff", None]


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
        return Run(start("f", seed=seed)["start"], print, None).read({}, kind, "it").made

    assert made("a") == made("a") != made("b")
    assert made(None) != made(None)


def test_the_only_effect_of_a_name_may_take_fresh_arguments() -> None:
    def post(customer: str, *_fresh: object) -> str:
        return customer

    async def helper(ctx: Context) -> str:
        return await ctx.run("mail", post, "b", time.time_ns())

    async def main(ctx: Context) -> list[str]:
        done = [await ctx.run("charge", post, "a", secrets.token_hex()), await asyncio.create_task(helper(ctx))]
        return done + [await ctx.run(f"post {each}", post, each, secrets.token_hex()) for each in "cd"]

    assert run(main) == list("abcd")
