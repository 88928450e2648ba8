"""Typed names of functions and tables."""

import functools
import typing
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from ._arrival import check_input, check_result
from ._errors import Misuse
from ._json import check_text, from_json, to_json_for
from ._warnings import Warn, log_once

T = TypeVar("T")
In = TypeVar("In")
Out = TypeVar("Out")


class _Named:
    def __init__(self, name: str) -> None:
        if not check_text(name, "a name"):
            raise ValueError("a name is empty: give it at least one character")
        self.name = name
        self._is_defined_here = False
        self._find_hints: Callable[[], tuple[Any, ...]] = self._subscripts

    def _subscripts(self) -> tuple[Any, ...]:
        return typing.get_args(getattr(self, "__orig_class__", None)) or (Any, Any)

    @functools.cached_property
    def _hints(self) -> tuple[Any, ...]:
        """Found on first use, when the classes that annotations name exist."""
        return self._find_hints()

    def _hint_if_known(self, index: int) -> Any:
        """For writing a value, which is possible without its hint."""
        try:
            return self._hints[index]
        except Misuse:
            return Any

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"


class Table(_Named, Generic[T]):
    """Shared state, with a value for each key: `Table[int]("balance")`. Values are checked against the type."""


class Function(_Named, Generic[In, Out]):
    """A function that can be called.

    `App.function` returns one. `Function[Input, Output]("name")` names one whose code is elsewhere.
    """

    _key: str | None = None

    def _encode_input(self, input: object, warn: Warn = log_once) -> Any:
        hint, subject = self._hint_if_known(0), f"the input for {self.name!r}"
        encoded = to_json_for(input, hint, subject, warn)
        if self._is_defined_here:
            check_input(input, encoded, hint, subject)
        return encoded

    def _decode_result(self, encoded: Any) -> Out:
        result = from_json(encoded, self._hints[1], f"the result of {self.name!r}")
        self._check_result(result, encoded)
        return typing.cast(Out, result)

    def _check_result(self, result: Any, encoded: Any) -> None:
        if self._is_defined_here:
            check_result(result, encoded, self._hints[1], f"the result of {self.name!r}")


class Keyed(_Named, Generic[In, Out]):
    """A function whose calls run one at a time for each key, together with those whose name differs after the last dot.

    `App.keyed` returns one. `Keyed[Input, Output]("account.add")` names one whose code is elsewhere.
    """

    def key(self, key: str) -> Function[In, Out]:
        """The function for this key, ready to be called."""
        function: Function[In, Out] = Function(self.name)
        function._key = check_text(key, f"the key for {self.name!r}")
        function._hints = self._hints
        function._is_defined_here = self._is_defined_here
        return function


def signal_target(call: "str | Function[Any, Any]") -> dict[str, str]:
    if isinstance(call, str):
        return {"id": check_text(call, "the id of the receiving call")}
    if not isinstance(call, Function) or call._key is None:
        raise TypeError(f"{call!r} names no call: pass a call's id, or a keyed function with `.key(KEY)`")
    return {"function": call.name, "key": call._key}


def check_callable(function: object) -> None:
    if isinstance(function, Keyed):
        raise TypeError(f"{function.name!r} is a keyed function: call it with `.key(KEY)`")
    if not isinstance(function, Function):
        raise TypeError(f"{function!r} is not a Function: decorate it with `@app.function()`, or use `Function(NAME)`")
