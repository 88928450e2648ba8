"""What tells an effect from others of its name: a hash of its arguments and of the call's variables that it captures.

The worker compares it in replays, so it covers only what is equal in every process: plain data, and not clients or
other state that outlives the call. Its cost is bounded. Calls in progress depend on it, so it must never change.
"""

import dis
import enum
import functools
import inspect
import itertools
import sys
import zlib
from collections.abc import Callable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from types import CellType, CodeType, FrameType, FunctionType, MethodType
from typing import Any
from uuid import UUID

from ._shapes import SCALARS, cached_by_identity, fields_of, is_model, parts_of

_MAX_PARTS = 512
_MAX_ITEMS = 16
_MAX_TEXT = 2**16


def fingerprint(effect: Callable[..., Any], arguments: tuple[Any, ...], function: Any) -> int | None:
    """`function` is the code of the running call. None if there is nothing to compare."""
    scope = _Scope(function)
    is_top_level = type(effect) is FunctionType and "<locals>" not in effect.__qualname__
    values = arguments if is_top_level else (*arguments, *scope.bound_values(effect, 2))
    texts = [_text(value, _MAX_PARTS) for value in values if type(value) in SCALARS or id(value) not in scope.shared]
    text = ",".join(filter(None, texts))
    return (zlib.crc32(text.encode()) or 1) if text else None


class _Scope:
    """The code of the running task."""

    def __init__(self, function: Any) -> None:
        self._function = function

    @functools.cached_property
    def _code(self) -> list[tuple[CodeType, dict[str, Any]]]:
        function = self._function
        found = [(function.__code__, function.__globals__)] if hasattr(function, "__code__") else []
        frame: FrameType | None = sys._getframe()
        while frame and (module := frame.f_globals.get("__name__", "")) != "asyncio.events":
            if not module.startswith(("flexlog_functions.", "functools")):
                found.append((frame.f_code, frame.f_globals))
            frame = frame.f_back
        return found

    @functools.cached_property
    def shared(self) -> set[int]:
        """The ids of the mutable objects that this code finds outside the call, such as a cache."""
        values = [names[name] for code, names in self._code for name in code.co_names if name in names]
        values += map(_contents, getattr(self._function, "__closure__", None) or ())
        return {id(value) for value in values if type(value).__hash__ is None}

    def bound_values(self, effect: Any, depth: int) -> Iterator[Any]:
        if type(effect) is functools.partial:
            yield from effect.args
            yield from (value for _, value in sorted(effect.keywords.items()))
            yield from self.bound_values(effect.func, depth)
        elif type(effect) is MethodType:
            # A mutable dataclass with methods is more often a service than a value.
            kind = type(effect.__self__)
            if is_model(kind) or getattr(getattr(kind, "__dataclass_params__", None), "frozen", False):
                yield effect.__self__
        elif type(effect) is FunctionType and depth and "<locals>" in effect.__qualname__:
            for value in self._captured(effect):
                yield value
                yield from self.bound_values(value, depth - 1)

    def _captured(self, effect: FunctionType) -> list[Any]:
        code = effect.__code__
        if not (effect.__closure__ or effect.__defaults__ or effect.__kwdefaults__):
            return []
        # The effect was made by this code, or by a function that this code names.
        maker = effect.__qualname__.partition(".")[0]
        roots = [root for root, _ in self._code]
        named = [names.get(maker) for root, names in self._code if maker in root.co_names]
        roots += [each.__code__ for each in named if type(each) is FunctionType]
        owners = [owned[id(code)] for root in roots if id(code) in (owned := _owned_variables(root))]
        if not owners:
            return []
        cells = zip(code.co_freevars, effect.__closure__ or (), strict=True)
        compared = set().union(*owners)
        main = getattr(inspect.unwrap(self._function), "__code__", None)
        if main and id(code) in _owned_variables(main):
            compared -= _variables_for_effects(main)
        captured = [_contents(cell) for name, cell in cells if name in compared]
        return [*captured, *(effect.__defaults__ or ()), *(effect.__kwdefaults__ or {}).values()]


def _contents(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return None


@cached_by_identity
def _owned_variables(root: CodeType) -> dict[int, set[str]]:
    """By the id of each code within `root`: the variables from within `root` that it captures and does not assign."""
    owned = {}
    pending = [(root, set(root.co_cellvars))]
    while pending:
        outer, names = pending.pop()
        for code in outer.co_consts:
            if isinstance(code, CodeType):
                assigned = {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_DEREF"}
                owned[id(code)] = names - assigned
                pending.append((code, names | set(code.co_cellvars)))
    return owned


@cached_by_identity
def _variables_for_effects(main: CodeType) -> set[str]:
    """Those that a call assigns once and never reads itself, such as a token. All its effects see the same one."""
    steps = [each for each in dis.get_instructions(main) if each.opname != "EXTENDED_ARG"]
    # An exception's handler may lie at the end and jump back, which errs on the side of comparing.
    loops = [
        range(each.argval, each.offset)
        for before, each in itertools.pairwise(steps)
        if "JUMP" in each.opname and before.opname != "CLEANUP_THROW" and each.argval < each.offset
    ]
    assigned: set[str] = set()
    others = set(main.co_varnames[: main.co_argcount + main.co_kwonlyargcount])
    for before, each in itertools.pairwise(steps):
        if each.opname == "STORE_DEREF":
            is_repeated = each.argval in assigned or any(each.offset in loop for loop in loops)
            is_unpacked = before.opname.startswith(("UNPACK", "STORE"))
            (others if is_repeated or is_unpacked else assigned).add(each.argval)
    pending = [main]
    while pending:
        code = pending.pop()
        pending += [each for each in code.co_consts if isinstance(each, CodeType)]
        if code is not main:
            others.update(code.co_cellvars)
        is_effect = code is not main and "run" not in code.co_names and not code.co_name.endswith(("comp>", "expr>"))
        for each in dis.get_instructions(code):
            if (each.opname == "LOAD_DEREF" and not is_effect) or (each.opname == "STORE_DEREF" and code is not main):
                others.add(each.argval)
    return assigned - others


def _text(value: Any, budget: int) -> str:
    """Empty for an object that is not plain data. The members of a collection share its `budget` of parts."""
    kind = type(value)
    if issubclass(kind, enum.Enum):
        return _text(value.value, budget)
    if issubclass(kind, (str, bytes)):
        ends = value if len(value) <= _MAX_TEXT else value[: _MAX_TEXT // 2] + value[-_MAX_TEXT // 2 :]
        return f"{len(value)}'{zlib.crc32(ends.encode(errors='replace') if isinstance(ends, str) else ends)}"
    if issubclass(kind, int):
        return hex(value)
    if kind is float:
        return hex(int(value)) if value.is_integer() else repr(value)
    if issubclass(kind, date | time | timedelta | Decimal | UUID):
        return ascii(str(value))
    if issubclass(kind, PurePath):
        # The folder may differ between machines.
        return _text(value.name, budget)
    if issubclass(kind, list | tuple | set | frozenset | dict):
        return _collection_text(value, budget)
    return "" if fields_of(kind) is None else _collection_text(parts_of(value), budget)


def _collection_text(items: Any, budget: int) -> str:
    count = len(items)
    if isinstance(items, list | tuple):
        ends = items if count <= _MAX_ITEMS else [*items[: _MAX_ITEMS // 2], *items[-_MAX_ITEMS // 2 :]]
        texts = [_text(item, budget // max(2, len(ends))) for item in ends[:budget]]
        return f"[{count}:{','.join(texts)}]"
    if count > budget:
        return f"{{{count}}}"
    share = budget // max(2, count)
    if isinstance(items, dict):
        # Without None, so that a class can gain an optional field.
        texts = [f"{_text(key, share)}:{_text(item, share)}" for key, item in items.items() if item is not None]
    else:
        texts = [_text(item, share) for item in items]
    return f"{{{','.join(sorted(texts))}}}"
