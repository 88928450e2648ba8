"""Inputs that Pydantic and dataclasses read."""

import enum
import logging
import secrets
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID, uuid4

from pydantic import BaseModel, ConfigDict, Field, PositiveInt, PrivateAttr, SecretStr, field_validator, model_validator
from pydantic.alias_generators import to_camel

from flexlog_functions import Context, Table
from support import IS_RESTARTED, pause, perform, program

log = logging.getLogger(__name__)


class Customer(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    created: datetime = Field(default_factory=lambda: datetime.now(UTC))
    city: str = ""


CUSTOMERS = Table[Customer]("customers")
STORED = {"id": "00000000-0000-4000-8000-000000000001", "created": "2020-01-01T00:00:00Z", "city": "Oslo"}


@program(input={"city": "Rome"}, result=STORED | {"city": "Rome"}, effects={})
async def partial_update(ctx: Context, change: Customer) -> Customer | None:
    await ctx.write(CUSTOMERS, ctx.id, Customer.model_validate(STORED))
    stored = await ctx.read(CUSTOMERS, ctx.id)
    assert stored
    await pause(ctx)
    await ctx.write(CUSTOMERS, ctx.id, stored.model_copy(update=change.model_dump(exclude_unset=True)))
    return await ctx.read(CUSTOMERS, ctx.id)


class Import(BaseModel):
    customers: list[Customer]


@program(input={"customers": [{"city": "Rome"}, {"id": STORED["id"]}]}, result=[["city"], ["id"]], effects={})
async def nested_fields_set(ctx: Context, batch: Import) -> list[list[str]]:
    await pause(ctx)
    return [sorted(customer.model_fields_set) for customer in batch.customers]


@program(input={"city": "Rome"}, result={"same_id": True, "same_time": True}, effects={"welcome/Rome": 1})
async def generated_defaults_are_stored(ctx: Context, customer: Customer) -> dict[str, bool]:
    await ctx.write(CUSTOMERS, ctx.id, customer)
    await ctx.run("welcome", perform, f"welcome/{customer.city}")
    await pause(ctx)
    stored = await ctx.read(CUSTOMERS, ctx.id)
    assert stored
    return {"same_id": stored.id == customer.id, "same_time": stored.created == customer.created}


@dataclass
class Ticket:
    subject: str
    id: UUID = field(default_factory=uuid4)


@program(input={"subject": "printer"}, result=True, effects={"open/printer": 1})
async def generated_default_of_a_dataclass(ctx: Context, ticket: Ticket) -> bool:
    def open_ticket() -> str:
        perform(f"open/{ticket.subject}")
        return str(ticket.id)

    opened = await ctx.run("open", open_ticket)
    await pause(ctx)
    return opened == str(ticket.id)


class Post(BaseModel):
    title: str
    publish_at: datetime = Field(default_factory=lambda: datetime.now(UTC))

    @field_validator("publish_at")
    @classmethod
    def leaves_time_for_a_review(cls, value: datetime) -> datetime:
        if value < datetime.now(UTC) + timedelta(hours=1):
            raise ValueError("schedule it at least an hour ahead")
        return value


@program(input={"title": "news"}, result="ok publish/news", effects={"publish/news": 1})
async def default_is_not_validated(ctx: Context, post: Post) -> str:
    await pause(ctx)
    return await ctx.run("publish", perform, f"publish/{post.title}")


class Traced(BaseModel):
    item: str
    trace_id: str = Field(default_factory=lambda: secrets.token_hex(8))


@program(input={"item": "book"}, result="ok ship/book", effects={"reserve/book": 1, "ship/book": 1})
async def random_trace_id_is_logged(ctx: Context, order: Traced) -> str:
    await ctx.run("reserve", perform, f"reserve/{order.item}")
    log.info(f"reserved {order}")
    await pause(ctx)
    return await ctx.run("ship", perform, f"ship/{order.item}")


@program(input={"item": "book"}, result="ok ship/book", effects={"ship/book": 1})
async def random_trace_id_is_sent(ctx: Context, order: Traced) -> str:
    receipt = await ctx.run("ship", perform, f"ship/{order.item}", {"trace": order.trace_id})
    await pause(ctx)
    return receipt


class Timed(BaseModel):
    job: str
    _received: datetime = PrivateAttr(default_factory=datetime.now)

    def age(self) -> timedelta:
        return datetime.now() - self._received


@program(input={"job": "report"}, result="ok run/report", effects={"run/report": 1})
async def private_attribute_with_a_time(ctx: Context, request: Timed) -> str:
    receipt = await ctx.run("run", perform, f"run/{request.job}")
    await pause(ctx)
    log.info("%s took %s", request.job, request.age())
    return receipt


class Signup(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="forbid", frozen=True, str_strip_whitespace=True)

    user_name: Annotated[str, Field(min_length=2)]
    birth_date: date
    invited_by: list[str] = Field(default_factory=list)

    @field_validator("user_name")
    @classmethod
    def lower(cls, value: str) -> str:
        return value.lower()


@program(
    input={"userName": " Ann ", "birthDate": "1990-05-17"},
    result={"userName": "ann", "birthDate": "1990-05-17", "invitedBy": []},
    effects={"register/ann/1990": 1},
)
async def aliases_and_validators(ctx: Context, signup: Signup) -> Signup:
    await ctx.run("register", perform, f"register/{signup.user_name}/{signup.birth_date.year}")
    await pause(ctx)
    return signup


class Card(BaseModel):
    method: Literal["card"]
    last_digits: str


class Transfer(BaseModel):
    method: Literal["transfer"]
    iban: str


class Payment(BaseModel):
    amount: PositiveInt
    source: Card | Transfer = Field(discriminator="method")


@program(
    input={"amount": 5, "source": {"method": "transfer", "iban": "NO93"}},
    result="ok debit/NO93/5",
    effects={"debit/NO93/5": 1},
)
async def discriminated_input(ctx: Context, payment: Payment) -> str:
    match payment.source:
        case Card(last_digits=digits):
            receipt = await ctx.run("charge", perform, f"charge/{digits}/{payment.amount}")
        case Transfer(iban=iban):
            receipt = await ctx.run("debit", perform, f"debit/{iban}/{payment.amount}")
    await pause(ctx)
    return receipt


@program(input={"amount": -5, "source": {"method": "card", "last_digits": "42"}}, failure="greater than 0", effects={})
async def invalid_input_fails(ctx: Context, payment: Payment) -> str:
    return await ctx.run("charge", perform, f"charge/{payment.amount}")


class Login(BaseModel):
    user: str
    password: SecretStr

    @model_validator(mode="before")
    @classmethod
    def accept_the_old_name(cls, data: dict[str, object]) -> dict[str, object]:
        return {"user": data.get("login"), **data}


@program(input={"login": "ann", "password": "sesame"}, result="ok login/ann/sesame", effects={"login/ann/sesame": 1})
async def secret_in_the_input(ctx: Context, login: Login) -> str:
    def log_in() -> str:
        return perform(f"login/{login.user}/{login.password.get_secret_value()}")

    session = await ctx.run("login", log_in)
    await pause(ctx)
    return session


class Order(BaseModel):
    amount: int
    currency: str = "EUR"
    if IS_RESTARTED:
        gift_wrap: bool = False
        reference: UUID = Field(default_factory=uuid4)


@program(input={"amount": 5}, result="ok ship", effects={"charge/5/EUR": 1, "ship": 1})
async def model_gains_fields(ctx: Context, order: Order) -> str:
    await ctx.run("charge", lambda: perform(f"charge/{order.amount}/{order.currency}", order.model_dump(mode="json")))
    await pause(ctx)
    return await ctx.run("ship", perform, "ship")


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


@dataclass(frozen=True)
class Line:
    size: Size
    price: Decimal
    count: int = 1


@program(
    input=[{"size": "s", "price": "0.10", "count": 3}, {"size": "l", "price": "0.20"}],
    result="0.50",
    effects={"pack/SMALL": 1, "pack/LARGE": 1},
)
async def dataclasses_with_enums_and_decimals(ctx: Context, lines: list[Line]) -> Decimal:
    for line in lines:
        await ctx.run("pack", perform, f"pack/{line.size.name}")
    await pause(ctx)
    return sum((line.price * line.count for line in lines), Decimal())


class Review(BaseModel):
    reviewer: str
    at: datetime = Field(default_factory=lambda: datetime.now(UTC))
    comment: str | None = None


@program(answer={"reviewer": "bob"}, result={"reviewer": "bob"}, effects={"publish/bob": 1})
async def model_in_a_promise(ctx: Context) -> dict[str, object]:
    review: Review = await pause(ctx, Review)
    await ctx.run("publish", perform, f"publish/{review.reviewer}")
    return review.model_dump(mode="json", exclude_unset=True)
