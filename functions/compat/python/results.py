"""Values that leave a function: results, the inputs of callees, and what effects and tables record."""

import enum
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Generic, Literal, NamedTuple, TypeVar

from pydantic import BaseModel, Field, RootModel, SecretStr, computed_field, field_serializer, model_serializer

from flexlog_functions import Context, Table
from support import IS_RESTARTED, app, pause, perform, program

T = TypeVar("T")


async def charge(ctx: Context) -> None:
    await ctx.run("charge", perform, "charge")
    await pause(ctx)


class Share(BaseModel):
    amount: float

    @field_serializer("amount")
    def cents(self, value: float) -> float:
        return round(value, 2)


@program(input=10, result={"amount": 3.33}, effects={"charge": 1})
async def rounding_serializer(ctx: Context, total: int) -> Share:
    await charge(ctx)
    return Share(amount=total / 3)


class Price(BaseModel):
    total: int
    margin: int = Field(default=0, exclude=True)


@program(result={"total": 10}, effects={"charge": 1})
async def excluded_field(ctx: Context) -> Price:
    await charge(ctx)
    return Price(total=10, margin=2)


class Parcel(BaseModel):
    tracking_id: str | None = Field(default=None, serialization_alias="trackingId")


@program(result={"trackingId": "t1"}, effects={"charge": 1})
async def serialization_alias(ctx: Context) -> Parcel:
    await charge(ctx)
    return Parcel(tracking_id="t1")


class Receipt(BaseModel):
    total: int


class CardReceipt(Receipt):
    brand: str


@program(result={"total": 5, "brand": "debit"}, effects={"charge": 1})
async def subclass_of_the_declared_class(ctx: Context) -> Receipt:
    await charge(ctx)
    return CardReceipt(total=5, brand="debit")


@program(result=[{"total": 5, "brand": "debit"}, {"trackingId": "t1"}], effects={"charge": 1})
async def subclass_and_alias_in_a_union(ctx: Context) -> list[Receipt | Parcel]:
    await charge(ctx)
    return [CardReceipt(total=5, brand="debit"), Parcel(tracking_id="t1")]


@program(result={"total": 5}, effects={"charge": 1})
async def declared_as_base_model(ctx: Context) -> BaseModel:
    await charge(ctx)
    return Receipt(total=5)


@program(result={"id": "o1", "at": "2030-01-01T00:00:00"}, effects={"charge": 1})
async def dict_of_texts_and_times(ctx: Context) -> dict[str, str | datetime]:
    await charge(ctx)
    return {"id": "o1", "at": datetime(2030, 1, 1)}


class Account(BaseModel):
    user: str
    password: SecretStr

    @field_serializer("password")
    def hide(self, _: SecretStr) -> str:
        return "**********"


@program(result={"user": "ann", "password": "**********"}, effects={"charge": 1})
async def masked_secret(ctx: Context) -> Account:
    await charge(ctx)
    return Account(user="ann", password=SecretStr("sesame"))


@dataclass
class Job:
    name: str
    steps: int = field(default=0, init=False)


@program(result={"name": "import"}, effects={"charge": 1})
async def field_outside_the_constructor(ctx: Context) -> Job:
    job = Job("import")
    await charge(ctx)
    job.steps += 1
    return job


class Money(BaseModel):
    cents: int
    currency: str

    @model_serializer
    def as_text(self) -> str:
        return f"{self.cents / 100:.2f} {self.currency}"


class Listing(BaseModel, Generic[T]):
    items: list[T]
    tags: RootModel[list[str]]


@program(result={"items": ["12.50 EUR"], "tags": ["sale"]}, effects={"charge": 1})
async def generic_model_with_a_model_serializer(ctx: Context) -> Listing[Money]:
    await charge(ctx)
    return Listing[Money](items=[Money(cents=1250, currency="EUR")], tags=RootModel[list[str]](["sale"]))


class Box(BaseModel):
    width: int
    depth: int

    @computed_field  # type: ignore[prop-decorator]
    @property
    def area(self) -> int:
        return self.width * self.depth


BOXES = Table[Box]("boxes")


@program(input={"width": 2, "depth": 3}, result={"width": 2, "depth": 3, "area": 6}, effects={"charge": 1})
async def computed_field_in_a_table(ctx: Context, box: Box) -> dict[str, Any]:
    await ctx.write(BOXES, ctx.id, box)
    await charge(ctx)
    stored = await ctx.read(BOXES, ctx.id)
    assert stored
    return stored.model_dump()


@app.function()
async def add_tax(ctx: Context, receipt: Receipt) -> Share:
    return Share(amount=receipt.total * 1.1)


@program(result=3.3, effects={"charge": 1})
async def callee_takes_a_subclass_and_rounds(ctx: Context) -> float:
    share = await ctx.call(add_tax, CardReceipt(total=3, brand="debit"))
    await charge(ctx)
    return share.amount


class Approved(BaseModel):
    status: Literal["approved"] = "approved"
    reference: str


class Declined(BaseModel):
    status: Literal["declined"] = "declined"
    reference: str


@app.function()
async def authorize(ctx: Context, amount: int) -> Approved | Declined:
    return Approved(reference="r1") if amount < 100 else Declined(reference="r2")


@program(result=["Approved", "Declined"], effects={})
async def union_from_a_callee(ctx: Context) -> list[str]:
    decisions = [await ctx.call(authorize, amount) for amount in (5, 500)]
    await pause(ctx)
    return [type(decision).__name__ for decision in decisions]


@dataclass
class Shipped:
    carrier: str


@dataclass
class Delayed:
    days: int


def track(parcel: str) -> Shipped | Delayed:
    perform(f"track/{parcel}")
    return Delayed(days=2)


@program(input="p1", result="ok apologize/2", effects={"track/p1": 1, "apologize/2": 1})
async def union_from_an_effect(ctx: Context, parcel: str) -> str:
    state = await ctx.run("track", track, parcel)
    await pause(ctx)
    if isinstance(state, Shipped):
        return state.carrier
    return await ctx.run("apologize", perform, f"apologize/{state.days}")


class Risk(enum.Enum):
    LOW = 1
    HIGH = 2


class Score(NamedTuple):
    risk: Risk
    receipt: str


@program(result=["HIGH", "ok score"], effects={"score": 1})
async def lambda_returns_a_named_tuple(ctx: Context) -> list[str]:
    score = await ctx.run("score", lambda: Score(Risk.HIGH, perform("score")))
    await pause(ctx)
    return [score.risk.name, score.receipt]


if IS_RESTARTED:

    class Offer(BaseModel):
        receipt: str

    async def get_quote(ctx: Context) -> str:
        return (await ctx.run("quote", lambda: Offer(receipt=perform("quote")), returns=Offer)).receipt

else:

    class Quote(BaseModel):
        receipt: str

    async def get_quote(ctx: Context) -> str:
        return (await ctx.run("quote", lambda: Quote(receipt=perform("quote")))).receipt


@program(result="ok quote", effects={"quote": 1})
async def class_of_a_result_is_renamed(ctx: Context) -> str:
    receipt = await get_quote(ctx)
    await pause(ctx)
    return receipt
