"""The memo of an effect, which tells it from others of its name.

It has hashes of the effect's code, of the parts of its arguments and of the call's variables that it captures, and then
of its items: the variables of the loops around it, and the arguments of the helpers that it is in. These cover plain
data. Last come its traits: hashes of the other objects in those places, which may be values or just clients.
Its cost is bounded. Calls in progress depend on it, so it must never change.
"""

import contextlib
import dis
import enum
import functools
import inspect
import itertools
import zlib
from collections.abc import Callable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from types import CellType, CodeType, FrameType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any
from uuid import UUID

from ._shapes import SCALARS, cached_by_identity, fields_of, is_model, parts_of

_MAX_PARTS = 512
_MAX_ITEMS = 16
_MAX_TEXT = 2**16
_MAX_HASHES = 64
_MAX_LOOP_VARIABLES = 8
_MAX_TRAITS = 24
_MAX_ATTRIBUTES = 64
_MAX_REMEMBERED = 64
_MAX_COMMON = 2**16
_TASK_ROOTS = ("asyncio.events", "flexlog_functions._registry")

COMMON = "~"
"""Precedes the hash of a value that recurs by chance, such as a small number."""
OPAQUE = COMMON + "0"
"""The hash of None, and of an object that is not plain data."""
LOOPS = "|"
TRAITS = ";"

Seen = dict[int, tuple[Any, list[str]]]
"""A run's latest objects with their traits, by id."""


def memo_of(
    effect: Callable[..., Any], arguments: tuple[Any, ...], function: Any, caller: FrameType | None, seen: Seen
) -> str:
    """`function` is the code of the running call."""
    scope = _Scope(function, caller)
    is_top_level = type(effect) is FunctionType and "<locals>" not in effect.__qualname__
    values = arguments if is_top_level else (*arguments, *scope.bound_values(effect, 2))
    hashes = [_hash_of_code(getattr(effect, "__code__", None))]
    for value in values[:_MAX_HASHES]:
        if type(value) in SCALARS:
            hashes.append(_hash(value, 1))
        elif type(value).__hash__ is not None or not scope.is_shared(value):
            hashes += _hashes(value, _MAX_HASHES // len(values), _MAX_PARTS)
    if not values:
        return hashes[0]
    items = list(map(hash_of_item, _loop_items(scope.frames)))
    objects = [*scope.receivers, *values[:_MAX_HASHES]] if OPAQUE in hashes[1:] else []
    for value in scope.helper_arguments():
        # Effects may fill in a mutable argument, and a counter takes an old value by chance.
        if type(value).__hash__ is not None and not (hashed := _hash(value, _MAX_ITEMS)).startswith(COMMON):
            items.append(hashed)
        objects.append(value)
    if items:
        hashes += [LOOPS, *items[:_MAX_LOOP_VARIABLES]]
    if objects and (traits := _traits(objects, scope, seen)):
        hashes += [TRAITS, *traits]
    return " ".join(hashes)


def _traits(objects: list[Any], scope: "_Scope", seen: Seen) -> list[str]:
    """An object keeps its first traits, so that a client whose state changes does not look like several objects."""
    rows = []
    distinct = {id(each): each for each in objects if _has_traits(type(each))}
    for key, value in itertools.islice(distinct.items(), _MAX_LOOP_VARIABLES):
        seen[key] = seen.pop(key) if key in seen else (value, _traits_of(value, scope))
        rows.append(seen[key][1])
        if len(seen) > _MAX_REMEMBERED:
            del seen[next(iter(seen))]
    return [trait for row in rows for trait in row[: _MAX_TRAITS // len(rows)]]


def _traits_of(value: Any, scope: "_Scope") -> list[str]:
    """The whole object, and then single attributes, so that a fresh one does not hide the others."""
    traits = [_hash_of_object(value)]
    if not scope.is_shared(value):
        members = _attributes(value, _state_names(type(value)))
        if type(value) is dict and len(value) <= _MAX_ATTRIBUTES:
            members = [value[key] for key in sorted(key for key in value if type(key) is str)]
        traits += [_hash(each, 1) for each in members if issubclass(type(each), (str, int, UUID))]
    return [each for each in traits if not each.startswith(COMMON)]


@cached_by_identity
def _has_traits(kind: Any) -> bool:
    is_runtime = str(kind.__module__).partition(".")[0] in ("flexlog_functions", "asyncio", "_asyncio", "logging")
    is_code = issubclass(kind, (type, ModuleType, FunctionType, MethodType))
    return kind not in SCALARS and not is_runtime and not is_code


@cached_by_identity
def _slots(kind: Any) -> list[Any]:
    members = [each for base in kind.__mro__ if "__slots__" in vars(base) for each in vars(base).values()]
    # Without a cached hash, which differs between processes.
    return [each for each in members if type(each) is MemberDescriptorType and not each.__name__.endswith("_hash")]


@cached_by_identity
def _state_names(kind: Any) -> frozenset[str]:
    """The attributes that methods assign after construction, such as a client's last recipient."""
    names: set[str] = set()
    for base in kind.__mro__:
        for name, method in list(vars(base).items()):
            if type(method) is FunctionType and not name.endswith("init__"):
                code = getattr(inspect.unwrap(method), "__code__", method.__code__)
                names.update(each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR")
    return frozenset(names)


def _attributes(value: Any, skipped: frozenset[str] = frozenset()) -> list[Any]:
    """Not by `vars` or `getattr`, which would run a proxy's `__getattr__`."""
    attributes: list[Any] = []
    if _has_traits(type(value)):
        with contextlib.suppress(AttributeError):
            named = object.__getattribute__(value, "__dict__")
            names = list(itertools.islice(named, _MAX_ATTRIBUTES))
            attributes += [named.get(name) for name in names if name not in skipped]
        for slot in _slots(type(value)):
            with contextlib.suppress(AttributeError):
                attributes.append(None if slot.__name__ in skipped else slot.__get__(value))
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
    return _hash(",".join(texts) or None, 1)


@cached_by_identity
def _hash_of_code(code: Any) -> str:
    return _hash((code.co_name, code.co_names) if type(code) is CodeType else None, _MAX_PARTS)


def hash_of_item(value: Any) -> str:
    """A loop's item is identified by its scalar attributes, if it is not plain data."""
    hashed = _hash(value, _MAX_ITEMS)
    if hashed != OPAQUE:
        return hashed
    scalars = [each for each in _attributes(value) if issubclass(type(each), (str, int, float, UUID, enum.Enum))]
    return _hash(scalars, _MAX_ITEMS) if scalars else _hash_of_object(value)


def _hash(value: Any, budget: int) -> str:
    kind = type(value)
    if kind is str and len(value) <= _MAX_TEXT:
        return hex(zlib.crc32(value.encode("utf-8", "replace")))[2:]
    if kind is int and -_MAX_COMMON < value < _MAX_COMMON:
        return COMMON + hex(zlib.crc32(hex(value).encode()))[2:]
    # As in JSON, so that they are found in the call's input.
    if issubclass(kind, enum.Enum):
        return _hash(value.value, budget)
    if kind in (UUID, Decimal, date):
        return _hash(str(value), budget)
    text = _text(value, budget)
    is_common = not text or (kind in (bool, float) and abs(value) < _MAX_COMMON)
    return f"{COMMON if is_common else ''}{zlib.crc32(text.encode()):x}"


def _hashes(value: Any, limit: int, budget: int) -> list[str]:
    """One for each member, as far as `limit` allows, so that a fresh one does not hide the others."""
    if issubclass(type(value), (list, tuple)):
        if not 0 < len(value) < min(limit, _MAX_ITEMS):
            return [_hash(value, budget)]
        # Equal shares, so that a member has the same hashes in any place.
        share = budget // max(2, len(value))
        return [each for member in value for each in _hashes(member, (limit - 1) // len(value), share)]
    parts = parts_of(value)
    if not parts or len(parts) >= limit or set(map(type, parts)) != {str}:
        return [_hash(value, budget)]
    keys = sorted(parts)
    hashes, members = [_hash(" ".join(keys), 1)], list(map(parts.get, keys))
    spare = limit - len(members) - len(hashes)
    for member in members:
        if type(member) in SCALARS:
            hashes.append(_hash(member, 1))
        else:
            inner = _hashes(member, 1 + spare // 2, budget // max(2, len(members)))
            spare -= len(inner) - 1
            hashes += inner
    return hashes


def _loop_items(frames: list[FrameType]) -> list[Any]:
    items: list[Any] = []
    for frame in frames:
        for body, names in _loops(frame.f_code):
            if frame.f_lasti in body:
                items += map(frame.f_locals.get, names)
    return items


@cached_by_identity
def _loops(code: CodeType) -> list[tuple[range, list[str]]]:
    """The offsets and the variables of each `for` loop."""
    steps = [each for each in dis.get_instructions(code) if not each.opname.startswith(("EXTENDED_ARG", "UNPACK"))]
    loops = []
    for index, step in enumerate(steps):
        if step.opname == "FOR_ITER":
            names: list[str] = []
            for store in itertools.takewhile(lambda each: each.opname.startswith("STORE"), steps[index + 1 :]):
                # Since Python 3.13 one instruction may name two variables.
                is_fused = isinstance(store.argval, tuple)
                names += store.argval[: store.opname.count("STORE")] if is_fused else [store.argval]
            loops.append((range(step.offset, step.argval), names))
    return loops


class _Scope:
    """The code of the running task."""

    def __init__(self, function: Any, frame: FrameType | None) -> None:
        self._function = function
        self._shared: set[int] | None = None
        self.frames: list[FrameType] = []
        self.receivers: list[Any] = []
        """The objects whose methods `bound_values` has met, unless they are plain data."""
        main = getattr(function, "__code__", None)
        self._code: list[tuple[CodeType, dict[str, Any]]] = [(main, function.__globals__)] if main else []
        while frame and frame.f_globals.get("__name__") not in _TASK_ROOTS:
            self.frames.append(frame)
            if frame.f_code is not main:
                self._code.append((frame.f_code, frame.f_globals))
            frame = frame.f_back

    def is_shared(self, value: object) -> bool:
        """Whether this code finds the object outside the call, as it does a cache."""
        if self._shared is None:
            self._shared = {id(each) for code, names in self._code for each in _named_by(code, names, 2)}
        if id(value) in self._shared:
            return True
        return id(value) in map(id, map(_contents, getattr(self._function, "__closure__", None) or ()))

    def helper_arguments(self) -> Iterator[Any]:
        """They stand for the variable of a loop that is in another task, or in `map`."""
        for frame in self.frames:
            code = frame.f_code
            if code is getattr(self._function, "__code__", None):
                continue
            count = code.co_argcount + code.co_kwonlyargcount
            count += (code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS)).bit_count()
            yield from map(frame.f_locals.get, code.co_varnames[:count])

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
            else:
                self.receivers.append(effect.__self__)
                yield None
        elif _attributes(effect):
            self.receivers.append(effect)
            yield None
        elif type(effect) is FunctionType and depth and "<locals>" in effect.__qualname__:
            for value in self._captured(effect):
                yield value
                if callable(value):
                    yield from self.bound_values(value, depth - 1)

    def _captured(self, effect: FunctionType) -> list[Any]:
        code = effect.__code__
        if not (effect.__closure__ or effect.__defaults__ or effect.__kwdefaults__):
            return []
        # The effect was made by this code, or by a function that this code names.
        maker = effect.__qualname__.partition(".")[0]
        owners = []
        for root, names in self._code:
            named = names.get(maker) if maker in root.co_names else None
            for each in (root, named.__code__) if type(named) is FunctionType else (root,):
                if (owned := _owned_variables(each).get(id(code))) is not None:
                    owners.append(owned)
        if not owners:
            return []
        cells = zip(code.co_freevars, effect.__closure__ or (), strict=True)
        compared = set().union(*owners)
        captured = [_contents(cell) for name, cell in cells if name in compared]
        return [*captured, *(effect.__defaults__ or ()), *(effect.__kwdefaults__ or {}).values()]


def _named_by(code: CodeType, names: dict[str, Any], depth: int) -> list[Any]:
    """The globals that the code names, and what it reaches through them, as in `clients.mail` or `get_client()`."""
    found = [each for each in map(names.get, code.co_names) if each is not None]
    for each in found[:] if depth else ():
        kind = type(each)
        if kind is FunctionType:
            if not each.__code__.co_argcount:
                found += _named_by(each.__code__, each.__globals__, depth - 1)
        elif kind is ModuleType or _has_traits(kind):
            with contextlib.suppress(AttributeError):
                found += _named_by(code, object.__getattribute__(each, "__dict__"), depth - 1)
    return found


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
