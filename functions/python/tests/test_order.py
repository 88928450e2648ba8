"""Effects of one name may take fresh arguments, and may not change places."""

import asyncio
import dataclasses
import enum
import itertools
import random
import secrets
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import pydantic
import pytest

from flexlog_functions import App, Context, Table
from flexlog_functions._fingerprint import Memos
from flexlog_functions._order import Order
from flexlog_functions.testing import Nondeterminism, Worker
from programs import echo
from test_functions import run

Step = Callable[[Any], Awaitable[Any]]


async def in_turn(step: Step, customers: list[Any]) -> list[Any]:
    return [await step(each) for _, each in enumerate(customers)]


async def together(step: Step, customers: list[Any]) -> list[Any]:
    return await asyncio.gather(*map(step, customers))


async def from_stack(step: Step, customers: list[Any]) -> list[Any]:
    return [await step(customers[0]), *await from_stack(step, customers[1:])] if customers else []


@pytest.mark.parametrize("customers", [["ann", "bob", "ann"], [1, 2, 3]])
@pytest.mark.parametrize("loop", [in_turn, together, from_stack])
@pytest.mark.parametrize("fresh", [secrets.token_hex, time.time, uuid.uuid4, itertools.count().__next__])
def test_repeated_effects_may_take_fresh_arguments(fresh: Any, loop: Any, customers: list[Any]) -> None:
    async def main(ctx: Context) -> Any:
        token = fresh()

        async def step(customer: Any) -> Any:
            await ctx.run("poll", echo, fresh())
            return (await ctx.run("post", echo, {"to": customer, "token": token, "at": fresh()}))["to"]

        return await loop(step, customers)

    assert run(main) == customers


def call(main: Any, input: Any, strict: bool = False) -> Any:
    app = App()
    function = app.function()(main)
    return Worker(app, strict=strict).call(function, input)


@pytest.mark.parametrize("steady_runs", [1, 2, 3])
@pytest.mark.parametrize("customers", [["ann", "bob", "cy"], [1, 2, 3]])
@pytest.mark.parametrize("loop", [in_turn, together, from_stack])
def test_a_token_of_the_run_does_not_hide_a_swap(loop: Any, customers: list[Any], steady_runs: int) -> None:
    runs = itertools.count()

    async def main(ctx: Context) -> None:
        order = customers if next(runs) < steady_runs else customers[::-1]
        token = secrets.token_hex()
        await loop(lambda each: ctx.run("post", echo, {"to": each, "token": token}), order)

    with pytest.raises(Nondeterminism, match="in another order"):
        run(main)


@pytest.mark.parametrize("is_result", [False, True])
@pytest.mark.parametrize("customers", [["ann", "bob", "cy"], [100_001, 100_002]])
@pytest.mark.parametrize("loop", [in_turn, together, from_stack])
@pytest.mark.parametrize("wrap", [lambda each: {"to": each, "at": time.time_ns()}, "/{}/invoice?at={at}"])
def test_a_fresh_argument_does_not_hide_a_swap_of_the_calls_data(
    wrap: Any, loop: Any, customers: list[Any], is_result: bool
) -> None:
    runs = itertools.count()

    async def main(ctx: Context, given: Any) -> None:
        listed = given or await ctx.run("list", echo, customers)
        order = listed if next(runs) < (5 if is_result else 3) else listed[::-1]
        make = wrap if callable(wrap) else lambda each: wrap.format(each, at=time.time_ns())
        await loop(lambda each: ctx.run("post", echo, make(each)), order)

    with pytest.raises(Nondeterminism, match="in another order"):
        call(main, None if is_result else customers)


def test_a_loop_in_another_order_repeats_no_effect() -> None:
    runs = itertools.count()
    charged: list[str] = []

    async def main(ctx: Context) -> None:
        for customer in sorted(["ann", "bob"], reverse=next(runs) > 1):
            await ctx.run("charge", charged.append, customer)

    with pytest.raises(Nondeterminism, match="operation 0 would get"):
        run(main)
    assert charged == ["ann"]


@dataclasses.dataclass
class Link:
    url: pydantic.HttpUrl


GUESTS = ["ann", "bob", "cy", "dee"]


def first(guest: str, *_rest: object) -> str:
    return guest


class LargeRequest:
    """Its recipient follows more values than a memo covers."""

    def __init__(self, guest: str, key: str) -> None:
        self.key = key
        self.headers = [[f"header-{number}"] * 10 for number in range(5)]
        self.guest = guest


ROTATIONS: list[Callable[[Any, str, str], Awaitable[Any]]] = [
    lambda ctx, guest, key: ctx.run("mail", first, guest, key),
    lambda ctx, guest, key: ctx.run("mail", lambda: first(guest, key)),
    lambda ctx, guest, key: ctx.run("mail", first, guest, {"Authorization": key, "id": uuid.uuid4()}),
    lambda ctx, guest, key: ctx.run("mail", first, guest, Account(key)),
    lambda ctx, guest, key: ctx.run("mail", lambda account, _: account.name, Account(guest), key),
    lambda ctx, guest, key: ctx.run("mail", lambda to, _: to[0][0].name, [[Account(guest)]], key),
    lambda ctx, guest, key: ctx.run("mail", lambda url, _: url.split("/")[1], f"{key}/{guest}", {"key": key}),
    lambda ctx, guest, key: ctx.run("mail", lambda text, _: text.split()[0], f"{guest} {time.time_ns()}", key),
    lambda ctx, guest, key: ctx.run("mail", lambda to, _: to.url.host, Link(pydantic.HttpUrl(f"http://{guest}")), key),
    lambda ctx, guest, key: ctx.run("mail", lambda to, _: GUESTS[to.start], range(GUESTS.index(guest), 9), key),
    lambda ctx, guest, key: ctx.run("mail", lambda request: request.guest, LargeRequest(guest, key)),
]


@pytest.mark.parametrize("count", [2, 3, 4])
@pytest.mark.parametrize("loop", [in_turn, together])
@pytest.mark.parametrize("effect", ROTATIONS)
def test_keys_and_hosts_may_rotate(effect: Any, loop: Any, count: int) -> None:
    keys = itertools.cycle([f"key-{number}" for number in range(count)])

    async def main(ctx: Context, guests: list[str]) -> Any:
        next(keys)
        return await loop(lambda guest: effect(ctx, guest, next(keys)), guests)

    assert call(main, GUESTS) == GUESTS


def test_hosts_from_the_input_may_be_chosen_at_random() -> None:
    dice = random.Random(0)

    async def main(ctx: Context, hosts: list[str]) -> Any:
        return [await ctx.run("get", first, guest, dice.choice(hosts)) for guest in GUESTS]

    assert call(main, ["east", "west", "north"]) == GUESTS


def test_a_corrected_argument_is_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    app = App()
    field = "billing"

    @app.function()
    async def corrected(ctx: Context, order: dict[str, str]) -> list[str]:
        sent = [await ctx.run("label", first, f"{order[field]} {number}") for number in (1, 2)]
        await ctx.signal("go")
        return [*sent, await ctx.run("label", first, order[field])]

    worker = Worker(app)
    calls = [worker.start(corrected, {"billing": "Oslo", "shipping": "Rome"}) for _ in range(2)]
    field = "shipping"
    for each in calls:
        each.signal("go")
        assert each.result() == ["Oslo 1", "Oslo 2", "Rome"]
    [warning] = worker.warnings
    assert "'corrected' may have a bug: its effect 'label' has other arguments" in warning
    assert caplog.messages == [warning]


def test_what_outlives_the_call_causes_no_warning() -> None:
    outbox: list[str] = []
    mailer = Mailer()

    async def main(ctx: Context, guests: list[str]) -> None:
        for guest in guests:
            await ctx.run("a", lambda: outbox.append(guest))  # noqa: B023
            await ctx.run("b", list.append, outbox, guest)
            await ctx.run("c", outbox.append, guest)
            await ctx.run("d", setattr, mailer, "name", guest)
            await ctx.run("e", setattr, SERVICES, "last", guest)

    call(main, ["ann", "bob"], strict=True)
    assert outbox == ["ann"] * 3 + ["bob"] * 3


def test_the_memos_of_0_1_2_are_compared() -> None:
    def replay(*customers: str) -> list[str]:
        warnings: list[str] = []
        order = Order(warnings.append, pytest.fail)
        for position, customer in enumerate(customers):
            order.add(position, "get", Memos(None).memo_of(str, (customer,)))
        order.compare(0, "~0 e7207273 | e7207273")
        order.compare(1, "~0 f5cbb140 | f5cbb140 ; 1234")
        return warnings

    assert replay("ann", "bob") == []
    assert replay("ann", "cy") == []
    with pytest.raises(pytest.fail.Exception, match="in another order"):
        replay("bob", "ann")


def test_effects_that_differ_only_in_their_code_cannot_change_places() -> None:
    effects: list[Any] = [secrets.token_hex, uuid.uuid4]

    async def main(ctx: Context) -> None:
        effects.reverse()
        await together(lambda effect: ctx.run("make", effect), effects)

    with pytest.raises(Nondeterminism, match="in another order"):
        run(main)


class Account:
    def __init__(self, name: str) -> None:
        self.name = name

    def invoice(self) -> str:
        return self.name


async def in_tasks(step: Step, customers: list[Any]) -> list[Any]:
    async def one(customer: Any) -> Any:
        return await step(customer)

    return await together(one, customers)


async def from_generator(step: Step, customers: list[Any]) -> list[Any]:
    return await asyncio.gather(*(step(each) for each in customers))


def check_only_a_swap_is_stuck(loop: Any, effect: Any, customers: list[Any]) -> None:
    is_swapping = False

    async def main(ctx: Context, _names: list[str]) -> Any:
        if is_swapping:
            customers.reverse()
        return await loop(lambda each: effect(ctx, each), customers)

    assert call(main, ["ann", "bob"]) == ["ann", "bob"]
    is_swapping = True
    with pytest.raises(Nondeterminism, match="in another order"):
        call(main, ["ann", "bob"])


@pytest.mark.parametrize("loop", [in_turn, together, in_tasks, from_generator])
@pytest.mark.parametrize(
    "effect",
    [
        lambda ctx, name: ctx.run("get", lambda url: url[:3], f"{name}?token={secrets.token_hex()}"),
        lambda ctx, name: ctx.run("get", Account(name).invoice),
        lambda ctx, name: ctx.run("get", Account.invoice, Account(name)),
    ],
)
def test_a_fresh_text_or_an_object_does_not_hide_a_swap(effect: Any, loop: Any) -> None:
    check_only_a_swap_is_stuck(loop, effect, ["ann", "bob"])


@pytest.mark.parametrize("loop", [in_turn, from_generator])
def test_the_objects_of_a_loop_cannot_change_places(loop: Any) -> None:
    check_only_a_swap_is_stuck(loop, lambda ctx, each: ctx.run("get", each.invoice), [Account("ann"), Account("bob")])


class Slotted:
    __slots__ = ("__name", "unset")

    def __init__(self, name: str) -> None:
        self.__name = name

    def invoice(self) -> str:
        return self.__name


class Derived(Slotted):
    pass


class Stamped(Account):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.token = secrets.token_hex()


class Nested:
    def __init__(self, name: str) -> None:
        self.kind = "account"
        self.parts: dict[str, Any] = {"account": Slotted(name), "cycle": self}

    def invoice(self) -> Any:
        return self.parts["account"].invoice()


@dataclasses.dataclass(slots=True)
class Row(Account):
    name: str


class Named(NamedTuple):
    name: str

    def invoice(self) -> str:
        return self.name


class Model(pydantic.BaseModel, Account):
    name: str


@pytest.mark.parametrize("kind", [Account, Slotted, Derived, Stamped, Nested, Row, Named, Model])
@pytest.mark.parametrize("loop", [in_turn, in_tasks, from_stack])
@pytest.mark.parametrize(
    "effect",
    [
        lambda ctx, each: ctx.run("get", each.invoice),
        lambda ctx, each: ctx.run("get", lambda: each.invoice()),
        lambda ctx, each: ctx.run("get", lambda url: url[:3], f"{each.invoice()}?{secrets.token_hex()}"),
    ],
)
def test_objects_of_any_class_cannot_change_places(effect: Any, loop: Any, kind: Any) -> None:
    async def over_objects(step: Step, names: list[str]) -> Any:
        return await loop(step, [kind(name=name) for name in names])

    check_only_a_swap_is_stuck(over_objects, effect, ["ann", "bob"])


@pytest.mark.parametrize("loop", [in_turn, in_tasks, from_stack])
def test_clients_may_change_their_state_and_their_places(loop: Any) -> None:
    pool = itertools.cycle([Account("east"), Account("west")])
    shared = Account("ann")

    def post(client: Account, customer: str) -> str:
        shared.name = customer
        return customer

    async def helper(ctx: Context, client: Account, customer: str) -> str:
        return await ctx.run("post", post, client, customer)

    async def main(ctx: Context, customers: list[str]) -> Any:
        async def step(customer: str) -> str:
            await ctx.run("poll", shared.invoice)
            return await helper(ctx, next(pool), customer)

        return await loop(step, customers)

    assert call(main, ["bob", "ann", "cy"]) == ["bob", "ann", "cy"]


def test_what_a_client_remembers_is_no_choice() -> None:
    class Mailer:
        def send(self, customer: str) -> str:
            self.last = customer
            return customer

    services = {"mail": Mailer()}

    async def main(ctx: Context, customers: list[str]) -> Any:
        return [await ctx.run("mail", services["mail"].send, each) for each in customers]

    assert call(main, ["ann", "bob", "cy"]) == ["ann", "bob", "cy"]


@pytest.mark.parametrize("is_result", [False, True])
@pytest.mark.parametrize("wrap", [str, uuid.UUID, Slotted, Stamped, lambda each: {"to": each, "at": time.time()}])
def test_another_choice_for_a_lone_effect_fails_only_a_strict_worker(wrap: Any, is_result: bool) -> None:
    ids = [str(uuid.UUID(int=number)) for number in (1, 2)]
    runs = itertools.count()

    async def main(ctx: Context, given: Any) -> str:
        choices = given or await ctx.run("list", lambda: ids)
        return await ctx.run("pay", first, "paid", wrap(choices.pop(next(runs) % 2)))

    assert call(main, None if is_result else ids) == "paid"
    with pytest.raises(Nondeterminism, match="'pay' has other arguments"):
        call(main, None if is_result else ids, strict=True)


def test_a_batch_in_another_order_or_a_fresh_field_is_no_choice() -> None:
    runs = itertools.count()

    async def main(ctx: Context, given: Any) -> Any:
        given["token"] = secrets.token_hex()
        await ctx.run("post", echo, given)
        return await ctx.run("mail", len, sorted(given["rows"], reverse=next(runs) % 2 == 1))

    assert call(main, {"token": "old", "rows": [[f"{row}{cell}" for cell in "abcdef"] for row in range(12)]}) == 12


def test_an_enum_without_a_hint_is_its_value_in_every_run() -> None:
    level = enum.IntEnum("level", "LOW")
    table: Table[Any] = Table("levels")
    seen = []

    async def main(ctx: Context, given: Any) -> None:
        await ctx.write(table, "a", level.LOW)
        seen.append(repr([given, await ctx.read(table, "a")]))

    call(main, level.LOW)
    assert seen == ["[1, 1]"] * 2


@dataclasses.dataclass
class Mailer:
    name: str = ""


class Services:
    def __init__(self) -> None:
        self.mailer = Mailer()
        self.account = Account("")


SERVICES = Services()


def get_mailer() -> Mailer:
    return SERVICES.mailer


def get_account() -> Account:
    return SERVICES.account


@pytest.mark.parametrize("index", range(2))
@pytest.mark.parametrize("loop", [in_turn, together])
def test_a_changing_client_may_come_from_an_attribute_or_a_getter(loop: Any, index: int) -> None:
    customers = ["ann", "bob", "cy", "dee"]

    def log_in(client: Any, name: str) -> str:
        client.name = name
        return name

    async def by_attribute(ctx: Context) -> Any:
        client = (SERVICES.mailer, SERVICES.account)[index]
        return await loop(lambda each: ctx.run("log in", log_in, client, each), await ctx.run("list", echo, customers))

    async def by_getter(ctx: Context) -> Any:
        client = (get_mailer(), get_account())[index]
        return await loop(lambda each: ctx.run("log in", log_in, client, each), await ctx.run("list", echo, customers))

    assert run(by_attribute) == run(by_getter) == customers


async def over_items(step: Step, customers: list[Any]) -> Any:
    return [await step(value) for _, value in dict(zip(map(str, customers), customers, strict=True)).items()]


async def each_in_a_task(step: Step, customers: list[Any]) -> Any:
    for each in reversed(customers):
        await asyncio.ensure_future(step(each))


@pytest.mark.parametrize("acts_by_effect", [True, False])
@pytest.mark.parametrize("customers", [["ann", "bob", "cy"], [1, 2], [Account("ann"), Account("bob")]])
@pytest.mark.parametrize("loop", [in_turn, over_items, each_in_a_task])
def test_a_loop_in_another_order_does_not_act_on_a_wrong_result(
    loop: Any, customers: list[Any], acts_by_effect: bool
) -> None:
    app = App()
    runs = itertools.count()
    mails: list[Any] = []

    @app.function()
    async def main(ctx: Context) -> None:
        async def bill(customer: Any) -> None:
            invoice = await ctx.run("fetch", first, "invoice", customer, secrets.token_hex())
            if acts_by_effect:
                await ctx.run("mail", mails.append, invoice)
            else:
                await ctx.append("invoices", invoice)

        await loop(bill, customers if next(runs) < 2 else customers[::-1])

    worker = Worker(app)
    with pytest.raises(Nondeterminism, match="operation 0 would get"):
        worker.call(main, None)
    assert mails == worker.records("invoices") == []


def test_a_loop_may_look_for_any_host_that_answers() -> None:
    hosts = ["east", "west", "north"]

    async def main(ctx: Context) -> str:
        hosts.append(hosts.pop(0))
        for host in list(hosts):
            if found := await ctx.run("get", first, "found", host):
                break
        return await ctx.run("mail", first, found)

    assert run(main) == "found"
