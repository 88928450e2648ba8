"""Whether a call may make another effect of the same name. Only then can a replay swap their results.

The arguments of any other effect may differ between replays, as a fresh token does. The first effect of a name must be
judged from the code, since it can get a wrong result before the second is made.
"""

import asyncio
import dis
import inspect
import itertools
import re
import sys
from collections import Counter
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any
from weakref import WeakSet

from ._shapes import cached_by_identity


class Origins:
    """Knows which of a call's tasks may be one of several with the same code."""

    def __init__(self) -> None:
        self._counts: Counter[object] = Counter()
        self._recurring: WeakSet[asyncio.Task[Any]] = WeakSet()

    def on_new_task(self, task: asyncio.Task[Any]) -> None:
        code = _code_of(task)
        self._counts[code] += 1
        if self._counts[code] == 1 and asyncio._get_running_loop() is task.get_loop() and self.may_run_again():
            self._recurring.add(task)

    def may_run_again(self) -> bool:
        """Of the code that is running."""
        task = asyncio.current_task()
        if task is None or task in self._recurring or self._counts[_code_of(task)] > 1:
            return True
        frames = list(_frames())
        return any(
            # `map` leaves no frame with a loop.
            not frame.f_code.co_flags & inspect.CO_COROUTINE
            or any(frame.f_lasti in loop for loop in _loops(frame.f_code))
            for frame in frames
        ) or any(_loads(outer.f_code)[inner.f_code.co_name] > 1 for inner, outer in itertools.pairwise(frames))


def may_recur(name: str, arguments: tuple[Any, ...], origins: Origins) -> bool:
    literals = sum(_loads(frame.f_code)[repr(name)] for frame in _frames())
    # As in `ctx.run(f"fetch {customer}", fetch, customer)`. A number could be a mere position.
    if not literals and any(type(each) is str and each and _ends_with_word(name, each) for each in arguments):
        return False
    return literals > 1 or origins.may_run_again()


def _ends_with_word(name: str, word: str) -> bool:
    return name.endswith(word) and bool(re.search(r"[\W_]$", name[: -len(word)]))


def _code_of(task: asyncio.Task[Any]) -> object:
    return getattr(task.get_coro(), "cr_code", None)


def _frames() -> Iterator[FrameType]:
    """Those of the running task that belong to the application, the innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame and (module := frame.f_globals.get("__name__", "")) != "asyncio.events":
        if not module.startswith(("flexlog_functions.", "asyncio.")):
            yield frame
        frame = frame.f_back


@cached_by_identity
def _loops(code: CodeType) -> list[range]:
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    # An `await` also jumps back.
    return [
        range(each.argval, each.offset)
        for before, each in itertools.pairwise(steps)
        if "JUMP" in each.opname and before.opname not in ("CLEANUP_THROW", "RESUME") and each.argval < each.offset
    ]


@cached_by_identity
def _loads(code: CodeType) -> Counter[str]:
    """How many places use each name, and the `repr` of each text. The compiler copies `finally` blocks."""
    starts = dict(dis.findlinestarts(code))
    places = set()
    line = None
    for each in dis.get_instructions(code):
        line = starts.get(each.offset, line)
        if each.opname.startswith("LOAD") and isinstance(each.argval, str):
            text = repr(each.argval) if each.opname == "LOAD_CONST" else each.argval
            places.add((text, getattr(each, "positions", line)))
    return Counter(text for text, _ in places)
