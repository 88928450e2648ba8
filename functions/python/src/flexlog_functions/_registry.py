"""The functions of an application, and its manifest."""

import inspect
import sys
import typing
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from ._context import Context
from ._errors import Misuse, WrongInput
from ._json import Mismatch, to_json_for
from ._names import Function, Keyed
from ._run import Run
from ._values import Limit

SDK = "python/0.2.0"

Code = Callable[..., Awaitable[Any]]

# Since Python 3.14 an annotation may name a class that is defined later.
_UNEVALUATED: dict[str, Any] = {}
if sys.version_info >= (3, 14):
    import annotationlib

    _UNEVALUATED["annotation_format"] = annotationlib.Format.FORWARDREF


@dataclass
class Definition:
    handle: Function[Any, Any] | Keyed[Any, Any]
    code: Code
    takes_input: bool
    limits: Sequence[Limit]

    async def main(self, run: Run, input: Any, is_triggered: bool) -> Any:
        """Runs the function from JSON to JSON."""
        name = self.handle.name
        arguments = [self._decode(run, input, is_triggered)] if self.takes_input else []
        result = await self.code(Context(run, {}), *arguments)
        return to_json_for(result, self.handle._hint_if_known(1), f"the result of {name!r}", run.warn, is_result=True)

    def _decode(self, run: Run, input: Any, is_triggered: bool) -> Any:
        subject = f"the input of {self.handle.name!r}"
        if not is_triggered:
            return run.read_from_outside(input, self.handle._hints[0], subject)
        try:
            return run.read(run.read_from_outside(input, Any, subject), self.handle._hints[0], subject)
        except Mismatch as mismatch:
            # A failure would use up the records or ticks without anybody noticing.
            raise WrongInput(
                f"the schedule or consumer does not fit the function: {mismatch}. "
                "Correct it (a list of records needs --batch), or the function"
            ) from None

    def describe(self) -> dict[str, Any]:
        entry = {"name": self.handle.name, "keyed": isinstance(self.handle, Keyed)}
        return entry | {"limits": [limit._fields for limit in self.limits]} if self.limits else entry


class Registry:
    """What all requests to an application share."""

    def __init__(self, version: int | None, threads: int) -> None:
        self.version = version
        self.definitions: dict[str, Definition] = {}
        self.is_instant: dict[tuple[str, str], bool] = {}
        """By function and effect: whether the last attempt took less time than sending a turn does."""
        self.threads = ThreadPoolExecutor(threads, thread_name_prefix="flexlog-effect")

    def add(self, handle: Function[Any, Any] | Keyed[Any, Any], code: Code, limits: Sequence[Limit]) -> None:
        name = handle.name
        if name in self.definitions:
            raise ValueError(f"two functions are named {name!r}: give one of them another name")
        parameters = list(inspect.signature(code, **_UNEVALUATED).parameters)
        if not inspect.iscoroutinefunction(code) or len(parameters) not in (1, 2):
            raise TypeError(f"invalid function {name!r}: expected `async def f(ctx, input)` or `async def f(ctx)`")
        if not isinstance(handle, Keyed) and any(limit._fields.get("per") == "key" for limit in limits):
            raise ValueError(f"{name!r} has a limit per key, but no key: use a JSON pointer such as per='/customer'")

        def find_hints() -> tuple[Any, Any]:
            try:
                hints = typing.get_type_hints(code, include_extras=True)
            except NameError as error:
                raise Misuse(
                    f"the annotations of {name!r} cannot be resolved: {error}; import it at run time"
                ) from None
            return hints.get(parameters[1], Any) if parameters[1:] else Any, hints.get("return", Any)

        handle._find_hints = find_hints
        handle._is_defined_here = True
        self.definitions[name] = Definition(handle, code, len(parameters) == 2, tuple(limits))

    def find(self, start: dict[str, Any]) -> Definition:
        """The function that a `start` message names."""
        name = start["function"]
        definition = self.definitions.get(name)
        if definition is None:
            raise Misuse(f"this handler has no function {name!r}: serve the code that was deployed at this URL")
        if self.version not in (None, start["version"]):
            raise Misuse(
                f"the call began on version {start['version']}, but this URL now serves version {self.version}: "
                f"serve the old code here, or deploy this URL and retry the call with --version {self.version}"
            )
        return definition

    def manifest(self, is_streaming: bool) -> dict[str, Any]:
        functions = [definition.describe() for definition in self.definitions.values()]
        manifest = {"protocol": 2, "revision": 3, "sdk": SDK, "streaming": is_streaming, "functions": functions}
        return manifest if self.version is None else manifest | {"version": self.version}
