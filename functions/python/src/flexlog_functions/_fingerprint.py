"""The memo of an effect, which tells it from others of its name.

It has a hash of each plain value that the effect's arguments and captured variables lead to, each after a dot. Its cost
is bounded. Calls in progress depend on the hashes, so they must never change.
"""

import contextlib
import enum
import functools
import inspect
import re
import zlib
from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any
from uuid import UUID

from ._shapes import cached_by_identity, parts_of

_MAX_HASHES = 64
_MAX_VALUES = 256
_MAX_DEPTH = 8
_MAX_ITEMS = 16
_MAX_TEXT = 2**16
_MAX_REMEMBERED = 64
_URL_WORD = re.compile(r"[^/?&=]+")

COMMON = "~"
"""Precedes the hash of a value that recurs by chance, such as a small number."""
STATE = "_"
"""Precedes a hash that changes without being suspect: that of code, or of a client's counter."""


def hash_of(value: Any) -> str | None:
    """None unless it is a single plain value. That has the hash of its JSON, so that it is found in an input."""
    kind = type(value)
    if kind is str:
        ends = value if len(value) <= _MAX_TEXT else value[: _MAX_TEXT // 2] + value[-_MAX_TEXT // 2 :]
        return f"{zlib.crc32(ends.encode(errors='replace')):x}"
    if kind in (int, bool, float) or value is None:
        text = "" if value is None else hex(int(value)) if value % 1 == 0 else repr(value)
        return f"{COMMON if abs(value or 0) < 2**16 else ''}{zlib.crc32(text.encode()):x}"
    if issubclass(kind, enum.Enum):
        return hash_of(value.value)
    if issubclass(kind, bytes):
        return hash_of(value[:_MAX_TEXT].hex() + value[-_MAX_TEXT:].hex())
    return hash_of(str.__str__(f"{value}")) if _is_printable(kind) else None


@cached_by_identity
def _is_printable(kind: Any) -> bool:
    is_url = hasattr(kind, "unicode_string")
    return is_url or issubclass(kind, (str, int, float, date, time, timedelta, Decimal, UUID, PurePath))


def _fold(hashes: list[str]) -> str:
    return f"{zlib.crc32(' '.join(hashes).encode()):x}"


class Memos:
    """Makes the memos of one run of `function`."""

    def __init__(self, function: Any) -> None:
        self._function = function
        self._objects: dict[int, tuple[Any, list[str]]] = {}
        """The latest ones with their hashes, by id."""
        self._opaque = 0

    def memo_of(self, effect: Any, arguments: tuple[Any, ...]) -> str:
        if not arguments and _is_top_level(effect):
            return "." + _hash_of_code(effect.__code__)
        values = (effect, *arguments[: _MAX_HASHES - 1])
        share = _MAX_HASHES // len(values)
        memo: list[str] = []
        for value in values:
            hashes = list(islice(self._hashes(value, _MAX_DEPTH), _MAX_VALUES // len(values)))
            memo += hashes if len(hashes) <= share else [*hashes[: share - 1], _fold(hashes[share - 1 :])]
        return "." + ".".join(memo)

    @functools.cached_property
    def _shared(self) -> dict[int, str]:
        """The names of what outlives the call, by id. The state of a cache or a client says nothing about an effect."""
        function = inspect.unwrap(self._function)
        variables = getattr(function, "__globals__", {}).copy()
        names = dict(zip(map(id, variables.values()), variables, strict=True))
        for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
            names[id(cell)] = names[id(_contents(cell))] = f"cell {index}"
        return names

    def _hashes(self, value: Any, depth: int) -> Iterator[str]:
        """Avoids `isinstance` and `vars`, which would run a proxy's `__getattr__`."""
        kind = type(value)
        if _is_top_level(value):
            yield _hash_of_code(value.__code__)
        elif hashed := hash_of(value):
            yield hashed
            # A URL's token would hide the rest of it.
            if kind is str and "?" in value[:_MAX_VALUES]:
                yield from (_fold([word]) for word in _URL_WORD.findall(value, 0, _MAX_VALUES))
        elif not depth or id(value) in self._shared:
            yield _fold([self._shared.get(id(value), "")])
        elif issubclass(kind, set | frozenset):
            yield _fold(sorted(hash_of(each) or "" for each in list(value)) if len(value) <= _MAX_VALUES else [])
        elif (members := self._members(value)) is not None:
            if kind is FunctionType:
                yield _hash_of_code(value.__code__)
            for member in members:
                yield from self._hashes(member, depth - 1)
        else:
            yield from [COMMON + "0"] if _is_runtime(kind) else self._hashes_of_object(value, depth)

    def _members(self, value: Any) -> list[Any] | None:
        """What a collection holds, or a callable has bound."""
        kind = type(value)
        if kind is FunctionType:
            captured = [_contents(cell) for cell in value.__closure__ or () if id(cell) not in self._shared]
            return [*captured, *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
        if kind is MethodType:
            return [value.__func__, value.__self__]
        if kind is functools.partial:
            return [value.func, *value.args, *map(value.keywords.get, sorted(value.keywords))]
        if issubclass(kind, list | tuple):
            half = _MAX_ITEMS // 2
            return list(value) if 0 < len(value) <= _MAX_ITEMS else [len(value), *value[:half], *value[-half:]]
        if (parts := parts_of(value)) is None:
            return None
        # Copied in one step, since an effect's thread may be changing it.
        entries = list(islice(parts.items(), _MAX_VALUES))
        named = {key if type(key) is str else hash_of(key) or "": part for key, part in entries}
        return [" ".join(sorted(named)), *map(named.get, sorted(named))]

    def _hashes_of_object(self, value: Any, depth: int) -> list[str]:
        """It keeps its first hashes, so that a client whose state changes does not look like several objects."""
        if id(value) not in self._objects:
            if len(self._objects) >= _MAX_REMEMBERED:
                self._objects.clear()
            # The entry ends a cycle.
            self._objects[id(value)] = value, [COMMON + "0"]
            inner = (each for attribute in _attributes(value) for each in self._hashes(attribute, depth - 1))
            hashes = [each.replace(COMMON, STATE) for each in islice(inner, 2 * _MAX_ITEMS)]
            # What is not hashed may tell two effects apart, so such an object equals no other.
            if len(hashes) in (0, 2 * _MAX_ITEMS):
                self._opaque += 1
                hashes[-1:] = [f"{STATE}{self._opaque}"]
            self._objects[id(value)] = value, hashes
        return self._objects[id(value)][1]


def _is_top_level(value: Any) -> bool:
    return type(value) is FunctionType and "<locals>" not in value.__qualname__


@cached_by_identity
def _hash_of_code(code: Any) -> str:
    return STATE + _fold([code.co_name, *code.co_names])


def _contents(cell: Any) -> Any:
    with contextlib.suppress(ValueError):
        return cell.cell_contents


@cached_by_identity
def _is_runtime(kind: Any) -> bool:
    package = str(kind.__module__).partition(".")[0]
    return kind is ModuleType or package in ("flexlog_functions", "asyncio", "_asyncio", "logging", "unittest")


def _attributes(value: Any) -> Iterator[Any]:
    if issubclass(type(value), type | type(len)):
        yield value.__qualname__
        return
    with contextlib.suppress(AttributeError):
        yield from list(object.__getattribute__(value, "__dict__").values())
    for base in type(value).__mro__:
        for name, slot in list(vars(base).items()) if "__slots__" in vars(base) else ():
            # Without a cached hash, which differs between processes.
            if type(slot) is MemberDescriptorType and not name.endswith("_hash"):
                with contextlib.suppress(AttributeError):
                    yield slot.__get__(value)
