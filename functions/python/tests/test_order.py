"""Effects of one name may take fresh arguments, and may not change places."""

import asyncio
import itertools
import secrets
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from flexlog_functions import Context
from flexlog_functions.testing import Nondeterminism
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


@pytest.mark.parametrize("steady_runs", [1, 2, 3])
@pytest.mark.parametrize("customers", [["ann", "bob", "cy"], [1, 2, 3]])
@pytest.mark.parametrize("loop", [in_turn, together, from_stack])
def test_a_fresh_argument_does_not_hide_a_swap(loop: Any, customers: list[Any], steady_runs: int) -> None:
    runs = itertools.count()

    async def main(ctx: Context) -> None:
        order = customers if next(runs) < steady_runs else customers[::-1]
        await loop(lambda each: ctx.run("post", echo, {"to": each, "token": secrets.token_hex()}), order)

    with pytest.raises(Nondeterminism, match="in another order"):
        run(main)


def test_a_loop_in_another_order_never_sees_a_wrong_result() -> None:
    runs = itertools.count()

    async def main(ctx: Context) -> None:
        for customer in sorted(["ann", "bob"], reverse=next(runs) > 1):
            assert customer in await ctx.run("get", echo, f"/{customer}?token={secrets.token_hex()}")

    with pytest.raises(Nondeterminism, match="operation 0 would get"):
        run(main)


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

    async def main(ctx: Context) -> Any:
        if is_swapping:
            customers.reverse()
        return await loop(lambda each: effect(ctx, each), customers)

    assert run(main) == ["ann", "bob"]
    is_swapping = True
    with pytest.raises(Nondeterminism, match="in another order"):
        run(main)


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
