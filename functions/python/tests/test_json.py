"""Values survive JSON exactly, or are refused."""

import asyncio
import enum
import json
from dataclasses import dataclass, field
from datetime import date, datetime, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType, TypedDict
from uuid import UUID

import pydantic
import pytest

from flexlog_functions import App, Context
from flexlog_functions._json import dumps, from_json, to_json, to_json_exactly
from flexlog_functions._request import Lines
from flexlog_functions._session import Session
from wire import answer, start

UserId = NewType("UserId", str)


class Size(enum.Enum):
    SMALL = "s"


@dataclass
class Tree:
    size: Size
    children: "list[Tree]" = field(default_factory=list)


class Options(TypedDict, total=False):
    due: date


class Model(pydantic.BaseModel, strict=True):
    at: datetime
    user_name: str = pydantic.Field(alias="userName")


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


NOON = datetime(2030, 1, 1, 12, tzinfo=timezone.utc)


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        ({"a": [1, 0.1 + 0.2, 2**70, None, True, "é\n😀"]}, Any),
        (Tree(Size.SMALL, [Tree(Size.SMALL)]), Tree),
        ((1, "a"), tuple[int, str]),
        ((1, 2, 3), tuple[int, ...]),
        ({UserId("ann"): Decimal("1.10")}, dict[UserId, Decimal]),
        ({"due": date(2030, 1, 1)}, Options),
        ({}, Options),
        ([None, NOON, UUID(int=5)], list[datetime | UUID | None]),
        (1, int | float),
        (1.0, float | int),
        (Size.SMALL, Literal[Size.SMALL, 1]),
        ([1], Annotated[list[int], {"not": "hashable"}]),
        (Model(at=NOON, userName="ann"), Model),
    ],
)
def test_a_value_reads_back_as_it_was(value: Any, hint: Any) -> None:
    text = dumps(to_json_exactly(value, hint, "it", "advice"))
    assert repr(from_json(json.loads(text), hint, "it")).replace("TzInfo(0)", "datetime.timezone.utc") == repr(value)


def cycle() -> list[Any]:
    items: list[Any] = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("value", "hint", "message"),
    [
        ({"a": [float("nan")]}, Any, r"it at \['a'\]\[0\] is nan"),
        ({1: 2}, Any, "has the key 1"),
        ({1}, Any, "sorted"),
        (b"x", Any, "base64"),
        ("\ud800", Any, "surrogate"),
        ({"\ud800": 1}, Any, "surrogate"),
        (object(), Any, "has the type object"),
        (cycle(), Any, "contains itself"),
        ({"a": (1,)}, dict[str, Any], "would read back"),
        (NOON, Any, "would read back"),
        (2**53 + 1, float, "would read back"),
        (Login(password=pydantic.SecretStr("x")), Login, "would arrive as asterisks"),
        (True, int, "must be of the type int"),
        (True, Literal[1], r"must be one of \[1\]"),
        ({}, Tree, "lacks the field 'size' of Tree"),
        ({"size": "xl"}, Tree | None, r"at \['size'\] is not a valid Size"),
        ([1], tuple[int, int], "a list of 2 items"),
        ({"at": 1}, Model, "is not a valid Model"),
        ([1], set[int], "JSON cannot be read as set"),
    ],
)
def test_what_would_change_is_refused(value: Any, hint: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        to_json_exactly(value, hint, "it", "advice")


def test_unknown_fields_are_ignored_and_inputs_may_be_tuples() -> None:
    assert from_json({"size": "s", "new": 1}, Tree, "it") == Tree(Size.SMALL)
    assert to_json((Tree(Size.SMALL),), "it") == [{"size": "s", "children": []}]


@pytest.mark.parametrize(
    ("text", "why"),
    [("[" * 300 + "]" * 300, "levels"), ('{"a":' * 20_000 + '"]"' + "}" * 20_000, "levels"), ("9" * 900_000, "digits")],
    ids=["deep", "deeper", "long"],
)
def test_a_value_that_python_cannot_hold_fails(text: str, why: str) -> None:
    app = App()

    @app.function()
    async def main(ctx: Context, given: Any) -> Any:
        return [given, await ctx.promise()]

    def last_reply(*messages: Any) -> Any:
        line = json.dumps(messages).replace('"VALUE"', text) + "\n"
        response = asyncio.run(Session(app._registry, Lines(), is_streaming=False).exchange(line.encode()))
        return json.loads(response.splitlines()[-1])

    assert why in last_reply(start("main", "VALUE"))["end"]["fail"]["message"]
    assert why in last_reply(start("main", [1]), answer(0, "VALUE"))["end"]["fail"]["message"]
    deepest = json.loads("[" * 256 + "]" * 256)
    assert last_reply(start("main", deepest), answer(0))["end"]["done"] == [deepest, None]
