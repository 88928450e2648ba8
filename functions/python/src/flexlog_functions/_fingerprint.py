"""The memo of an effect, which tells it from others of its name.

A memo is `CODE.PART.PART,TRAIT.TRAIT,TRAIT`. Its *parts* are hashes of the plain data in the effect's arguments and
captured variables. Each other object in those places, which may be a value or just a client, has a group of *traits*.
So has the first URL, whose token would otherwise hide the rest of it. The cost is bounded. Calls in progress depend on
the hashes, so they must never change.

Version 0.1.2 wrote `CODE PART PART | LOOP VARIABLES ; TRAITS`. It reads today's memo as one part that never recurs.
"""

import contextlib
import enum
import functools
import inspect
import itertools
import re
import zlib
from collections.abc import Callable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any
from uuid import UUID

from ._shapes import SCALARS, cached_by_identity, fields_of, is_model, parts_of

_MAX_PARTS = 512
_MAX_ITEMS = 16
_MAX_TEXT = 2**16
_MAX_HASHES = 64
_MAX_OBJECTS = 8
_MAX_TRAITS = 24
_MAX_ATTRIBUTES = 64
_MAX_REMEMBERED = 64
_MAX_COMMON = 2**16
_MAX_URL = 2048
_MAX_WORDS = 8
_URL_WORD = re.compile(r"[^/?&=]+")
_CODE = (type, ModuleType, FunctionType, MethodType)

COMMON = "~"
"""Precedes the hash of a value that recurs by chance, such as a small number."""
_OPAQUE = COMMON + "0"
"""The hash of None, and of an object that is not plain data."""


class Memos:
    """Makes the memos of one run of `function`."""

    def __init__(self, function: Any) -> None:
        self._function = function
        self._seen: dict[int, tuple[Any, list[str]]] = {}
        """The latest objects with their traits, by id."""
        self._featureless = 0

    def memo_of(self, effect: Callable[..., Any], arguments: tuple[Any, ...]) -> str:
        objects: list[Any] = []
        is_top_level = type(effect) is FunctionType and "<locals>" not in effect.__qualname__
        values = arguments if is_top_level else (*arguments, *self._bound_values(effect, objects, 2))
        hashes = [_hash_of_code(getattr(effect, "__code__", None))]
        for value in values[:_MAX_HASHES]:
            if type(value) in SCALARS:
                hashes.append(hash_of(value, 1))
            elif type(value).__hash__ is None and id(value) in self._shared:
                hashes.append(hash_of(self._shared[id(value)], 1))
            else:
                hashes += _hashes(value, _MAX_HASHES // len(values), _MAX_PARTS, objects)
        memo = ".".join(hashes)
        groups = [self._traits(each) for each in objects[:_MAX_OBJECTS]]
        for value in values:
            if type(value) is str and len(value) <= _MAX_URL and ("/" in value or "?" in value):
                groups.append([hash_of(word, 1) for word in reversed(_URL_WORD.findall(value)[-_MAX_WORDS:])])
                break
        for traits in groups:
            memo += "," + ".".join(traits[: _MAX_TRAITS // len(groups)])
        return memo

    @functools.cached_property
    def _shared(self) -> dict[int, str]:
        """The names of what outlives the call, by id. The state of a cache or a client says nothing about an effect."""
        function = inspect.unwrap(self._function)
        variables = getattr(function, "__globals__", {}).copy()
        names = dict(zip(map(id, variables.values()), variables, strict=True))
        for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
            names[id(cell)] = names[id(_contents(cell))] = f"cell {index}"
        return names

    def _bound_values(self, effect: Any, receivers: list[Any], depth: int) -> Iterator[Any]:
        if type(effect) is functools.partial:
            yield from effect.args
            yield from (value for _, value in sorted(effect.keywords.items()))
            yield from self._bound_values(effect.func, receivers, depth)
        elif type(effect) is MethodType:
            # A mutable dataclass with methods is more often a service than a value.
            kind = type(effect.__self__)
            if is_model(kind) or getattr(getattr(kind, "__dataclass_params__", None), "frozen", False):
                yield effect.__self__
            else:
                receivers.append(effect.__self__)
                yield None
        elif type(effect) is FunctionType and depth and "<locals>" in effect.__qualname__:
            captured = [_contents(cell) for cell in effect.__closure__ or () if id(cell) not in self._shared]
            for value in (*captured, *(effect.__defaults__ or ()), *(effect.__kwdefaults__ or {}).values()):
                yield value
                if callable(value):
                    yield from self._bound_values(value, receivers, depth - 1)
        elif _attributes(effect):
            receivers.append(effect)
            yield None

    def _traits(self, value: Any) -> list[str]:
        """An object keeps its first traits, so that a client whose state changes does not look like several objects."""
        key = id(value)
        entry = self._seen[key] = self._seen.pop(key) if key in self._seen else (value, self._find_traits(value))
        if len(self._seen) > _MAX_REMEMBERED:
            del self._seen[next(iter(self._seen))]
        return entry[1]

    def _find_traits(self, value: Any) -> list[str]:
        """The whole object, and then single attributes, so that a fresh one does not hide the others."""
        if id(value) in self._shared:
            return [hash_of(self._shared[id(value)], 1)]
        if issubclass(type(value), _CODE):
            return [hash_of(getattr(value, "__qualname__", None), 1)]
        names = [each for each in _attributes(value) if issubclass(type(each), (str, int, UUID))]
        hashes = [_hash_of_object(value), *(hash_of(each, 1) for each in names)]
        if traits := [each for each in hashes if not each.startswith(COMMON)]:
            return traits
        # It may be what tells two effects apart, so it equals no other object.
        self._featureless += 1
        return [f"{COMMON}{self._featureless:x}"]


def read_memo(memo: str) -> list[list[str]]:
    """The parts, and then each group of traits."""
    return [group.split(".") for group in memo.split(",")]


def read_earlier_memo(memo: str, current: list[list[str]]) -> list[list[str]]:
    """A memo of version 0.1.2, which chose other values at times. What does not line up counts as unchanged."""
    plain, _, traits = memo.partition(";")
    first = [plain.partition("|")[0].split(), traits.split()]
    groups = current.copy()
    if len(first[0]) == len(current[0]):
        groups[0] = first[0]
    # Of a shared object it has the state, and today's memo the name.
    if len(current) == 2 and len(first[1]) == len(current[1]) > 1:
        groups[1] = first[1]
    return groups


def _contents(cell: Any) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return None


@cached_by_identity
def _is_runtime(kind: Any) -> bool:
    return str(kind.__module__).partition(".")[0] in ("flexlog_functions", "asyncio", "_asyncio", "logging")


@cached_by_identity
def _slots(kind: Any) -> list[Any]:
    members = [each for base in kind.__mro__ if "__slots__" in vars(base) for each in vars(base).values()]
    # Without a cached hash, which differs between processes.
    return [each for each in members if type(each) is MemberDescriptorType and not each.__name__.endswith("_hash")]


def _attributes(value: Any) -> list[Any]:
    """Not by `vars` or `getattr`, which would run a proxy's `__getattr__`."""
    kind = type(value)
    attributes: list[Any] = []
    if kind not in SCALARS and not _is_runtime(kind) and not issubclass(kind, _CODE):
        with contextlib.suppress(AttributeError):
            attributes += itertools.islice(object.__getattribute__(value, "__dict__").values(), _MAX_ATTRIBUTES)
        for slot in _slots(kind):
            with contextlib.suppress(AttributeError):
                attributes.append(slot.__get__(value))
    return attributes


def _hash_of_object(value: Any) -> str:
    """Of the plain values nearest to it."""
    found, texts = [value], []
    for each in found:
        kind = type(each)
        space = _MAX_ATTRIBUTES - len(found)
        if issubclass(kind, dict):
            # Copied in one step, since an effect's thread may be changing it.
            found += itertools.islice(dict.values(each), space)
        elif issubclass(kind, (list, tuple)):
            found += each[:space]
        elif not issubclass(kind, set) and fields_of(kind) is None and (text := _text(each, _MAX_ITEMS)):
            texts.append(text)
        elif space:
            found += _attributes(each)[:space]
    return hash_of(",".join(texts) or None, 1)


@cached_by_identity
def _hash_of_code(code: Any) -> str:
    return hash_of((code.co_name, code.co_names) if type(code) is CodeType else None, _MAX_PARTS)


def hash_of(value: Any, budget: int, objects: list[Any] | None = None) -> str:
    kind = type(value)
    if kind is str and len(value) <= _MAX_TEXT:
        return hex(zlib.crc32(value.encode("utf-8", "replace")))[2:]
    if kind is int and -_MAX_COMMON < value < _MAX_COMMON:
        return COMMON + hex(zlib.crc32(hex(value).encode()))[2:]
    # As in JSON, so that they are found in the call's input.
    if issubclass(kind, enum.Enum):
        return hash_of(value.value, budget)
    if kind in (UUID, Decimal, date):
        return hash_of(str(value), budget)
    text = _text(value, budget, objects)
    is_common = not text or (kind in (bool, float) and abs(value) < _MAX_COMMON)
    return f"{COMMON if is_common else ''}{zlib.crc32(text.encode()):x}"


def _hashes(value: Any, limit: int, budget: int, objects: list[Any]) -> list[str]:
    """One for each member, as far as `limit` allows, so that a fresh one does not hide the others."""
    if issubclass(type(value), (list, tuple)):
        if not 0 < len(value) < min(limit, _MAX_ITEMS):
            return [hash_of(value, budget, objects)]
        # Equal shares, so that a member has the same hashes in any place.
        share = budget // max(2, len(value))
        return [each for member in value for each in _hashes(member, (limit - 1) // len(value), share, objects)]
    parts = parts_of(value)
    if not parts or len(parts) >= limit or set(map(type, parts)) != {str}:
        return [hash_of(value, budget, objects)]
    keys = sorted(parts)
    hashes, members = [hash_of(" ".join(keys), 1)], list(map(parts.get, keys))
    spare = limit - len(members) - len(hashes)
    for member in members:
        if type(member) in SCALARS:
            hashes.append(hash_of(member, 1))
        else:
            inner = _hashes(member, 1 + spare // 2, budget // max(2, len(members)), objects)
            spare -= len(inner) - 1
            hashes += inner
    return hashes


def _text(value: Any, budget: int, objects: list[Any] | None = None) -> str:
    """Empty for what is not plain data, which `objects` gains. The members of a collection share its `budget`."""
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
        return _collection_text(value, budget, objects)
    if fields_of(kind) is not None:
        return _collection_text(parts_of(value), budget, objects)
    if objects is not None and value is not None and not _is_runtime(kind):
        objects.append(value)
    return ""


def _collection_text(items: Any, budget: int, objects: list[Any] | None) -> str:
    count = len(items)
    if isinstance(items, list | tuple):
        ends = items if count <= _MAX_ITEMS else [*items[: _MAX_ITEMS // 2], *items[-_MAX_ITEMS // 2 :]]
        texts = [_text(item, budget // max(2, len(ends)), objects) for item in ends[:budget]]
        return f"[{count}:{','.join(texts)}]"
    if count > budget:
        return f"{{{count}}}"
    share = budget // max(2, count)
    if isinstance(items, dict):
        # Without None, so that a class can gain an optional field.
        entries = [(key, item) for key, item in items.items() if item is not None]
        texts = [f"{_text(key, share)}:{_text(item, share, objects)}" for key, item in entries]
    else:
        texts = [_text(item, share) for item in items]
    return f"{{{','.join(sorted(texts))}}}"
