"""Looks into values and type hints, and compares values. Pydantic is recognized without importing it."""

import contextlib
import dataclasses
import enum
import functools
import itertools
import types
import typing
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any, TypeVar

T = TypeVar("T")

MAX_CACHED = 4096
UNIONS = (typing.Union, types.UnionType)
SCALARS = frozenset([type(None), bool, int, float, str])
_BASES = (int | float, str, dict, list, datetime)

Path = tuple[Any, ...]
"""The keys, indexes and field names that lead to a member."""


def cached_by_identity(compute: Callable[[Any], T]) -> Callable[[Any], T]:
    """Some hints are not hashable, and unions are equal in any order, although their order matters."""
    # Each entry keeps its argument alive, so that no other gets its id.
    entries: dict[int, tuple[Any, T]] = {}

    @functools.wraps(compute)
    def look_up(argument: Any) -> T:
        entry = entries.get(id(argument))
        if entry is None:
            if len(entries) >= MAX_CACHED:
                entries.clear()
            entry = entries[id(argument)] = argument, compute(argument)
        return entry[1]

    return look_up


def is_model(kind: Any) -> bool:
    return hasattr(kind, "model_validate_json")


@cached_by_identity
def fields_of(kind: Any) -> dict[str, Any] | None:
    """The declared fields, if the class is a Pydantic model or a dataclass."""
    if is_model(kind):
        # Pydantic resolves the names of later classes only at a model's first use.
        with contextlib.suppress(Exception):
            kind.model_rebuild(raise_errors=False)
        return dict(getattr(kind, "model_fields", {}))
    if dataclasses.is_dataclass(kind):
        return {field.name: field for field in dataclasses.fields(kind)}
    return None


def is_generated(factory: Any) -> bool:
    """Whether a `default_factory` may give another value each time."""
    return callable(factory) and factory not in (list, dict, set, tuple, frozenset)


@cached_by_identity
def factories_of(kind: Any) -> dict[str, Any]:
    """The fields whose default is generated, from no arguments."""
    fields = getattr(kind, "__pydantic_fields__", None) or fields_of(kind) or {}
    return {
        name: field
        for name, field in fields.items()
        if is_generated(field.default_factory) and not getattr(field, "default_factory_takes_validated_data", False)
    }


@cached_by_identity
def has_factories(hint: Any) -> bool:
    return any(isinstance(each, type) and factories_of(each) for each in hints_in(hint))


def parts_of(value: Any) -> dict[Any, Any] | None:
    """The members of a dict, list, tuple, dataclass or model, by their keys, indexes or names."""
    kind = type(value)
    if kind in SCALARS:
        return None
    if issubclass(kind, dict):
        return typing.cast(dict[Any, Any], value)
    if issubclass(kind, list | tuple):
        return dict(enumerate(value))
    fields = fields_of(kind)
    if fields is None:
        return None
    parts = {name: getattr(value, name, None) for name in fields}
    return parts | (getattr(value, "__pydantic_extra__", None) or {})


def with_json(value: Any, encoded: Any) -> Iterator[tuple[Any, Any]]:
    """The value and its collections at any depth, each with its part of the JSON."""
    if isinstance(encoded, dict | list):
        if not getattr(type(value), "__pydantic_root_model__", False):
            yield value, encoded
        for _, part, member in parts_with_json(value, encoded):
            yield from with_json(part, member)


def parts_with_json(value: Any, encoded: Any) -> Iterator[tuple[Any, Any, Any]]:
    """The name, the value and the JSON of each member that the JSON has."""
    if getattr(type(value), "__pydantic_root_model__", False):
        yield "root", value.root, encoded
        return
    fields = fields_of(type(value)) or {}
    members = parts_of(encoded) or {}
    for name, part in (parts_of(value) or {}).items():
        for key in (*json_keys(name, fields.get(name)), str(name)):
            if key in members:
                yield name, part, members[key]
                break


def json_keys(name: Any, field: Any) -> list[Any]:
    """The keys that a field may have in JSON. The first is always accepted."""
    alias = getattr(field, "validation_alias", None)
    return [*(choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)), name]


@cached_by_identity
def hints_in(hint: Any) -> list[Any]:
    """The hint and all that it refers to, also through fields."""
    found: dict[int, Any] = {}
    pending = [hint]
    while pending:
        each = pending.pop()
        if id(each) not in found:
            found[id(each)] = each
            pending += _inner_hints(each)
    return list(found.values())


def _inner_hints(hint: Any) -> list[Any]:
    if origin := typing.get_origin(hint):
        return [origin, *typing.get_args(hint)]
    if not isinstance(hint, type):
        return [getattr(hint, name) for name in ("__supertype__", "__value__") if hasattr(hint, name)]
    if is_model(hint):
        return [field.annotation for field in (fields_of(hint) or {}).values()]
    try:
        has_fields = dataclasses.is_dataclass(hint) or hasattr(hint, "__required_keys__")
        return list(typing.get_type_hints(hint).values()) if has_fields else []
    except NameError:
        # Reading such a class fails, and says why.
        return []


def classes_of(hint: Any) -> list[Any]:
    """The classes that a value of this hint can have."""
    origin = typing.get_origin(hint)
    if origin is typing.Literal:
        return [type(choice) for choice in typing.get_args(hint)]
    if origin is typing.Annotated:
        return classes_of(typing.get_args(hint)[0])
    if origin in UNIONS:
        return [kind for member in typing.get_args(hint) for kind in classes_of(member)]
    if origin or isinstance(hint, type):
        return [dict if hasattr(hint, "__required_keys__") else origin or hint]
    return [kind for inner in _inner_hints(hint) for kind in classes_of(inner)]


@cached_by_identity
def alternatives(hint: Any) -> set[tuple[Any, ...]]:
    """The pairs of classes between which a union in the hint chooses."""
    pairs: set[tuple[Any, ...]] = set()
    for each in hints_in(hint):
        if typing.get_origin(each) in UNIONS:
            for first, second in itertools.permutations(typing.get_args(each), 2):
                # In `list[A] | list[B]` the choice is between the items.
                for rivals in (first, second), *zip(typing.get_args(first), typing.get_args(second), strict=False):
                    pairs.update(itertools.product(*(map(_unparametrized, classes_of(rival)) for rival in rivals)))
    return {pair for pair in pairs if pair[0] is not pair[1] and type(None) not in pair}


def find_conversions(before: Any, after: Any, encoded: Any, path: Path = ()) -> Iterator[tuple[Any, Any, Path]]:
    """The members that have another class in `after`, which was read from the JSON of `before`."""
    if not _are_interchangeable(before, after):
        yield before, after, path
    if before is not after and (old := parts_of(before)):
        for name, part, member in parts_with_json(after, encoded):
            if name in old:
                yield from find_conversions(old[name], part, member, (*path, name))


def find_confusions(value: Any, decoded: Any, encoded: Any, hint: Any) -> Iterator[tuple[Any, Any, Path]]:
    """The conversions from one member of a union to another. A subclass belongs to the nearest member."""
    choices = alternatives(hint)
    for before, after, path in find_conversions(value, decoded, encoded) if choices else ():
        member = next((base for base in type(before).__mro__ if any(base in pair for pair in choices)), None)
        if (member, _unparametrized(type(after))) in choices:
            yield before, after, path


def find_change(before: Any, after: Any, place: str = "a value", outer: tuple[int, ...] = ()) -> str | None:
    """Names the first field in which two values differ, in content or in class."""
    # A constructor may give a member a reference to its owner.
    if before is after or id(before) in outer:
        return None
    old, new = _state_of(before), _state_of(after)
    if old is None or new is None:
        return None if _are_interchangeable(before, after) and _are_equal(before, after) else place
    if (parts_of(before) or {}).keys() != (parts_of(after) or {}).keys() or not _are_interchangeable(before, after):
        return place
    for key, part in old.items():
        inner = f"the field {key!r} of {type(before).__name__}" if fields_of(type(before)) else place
        # Only one of them may have filled in a cached property.
        if change := find_change(part, new.get(key, part), inner, (*outer, id(before))):
            return change
    return None


def _state_of(value: Any) -> dict[Any, Any] | None:
    parts = parts_of(value)
    if parts is None or fields_of(type(value)) is None:
        return parts
    return {**getattr(value, "__dict__", {}), **(getattr(value, "__pydantic_private__", None) or {}), **parts}


def _are_interchangeable(before: Any, after: Any) -> bool:
    if type(before) is type(after) or _unparametrized(type(before)) is _unparametrized(type(after)):
        return True
    has_enum = isinstance(before, enum.Enum) or isinstance(after, enum.Enum)
    return not has_enum and any(isinstance(before, base) and isinstance(after, base) for base in _BASES)


def _unparametrized(model: Any) -> Any:
    return getattr(model, "__pydantic_generic_metadata__", {}).get("origin") or model


def _are_equal(before: Any, after: Any) -> bool:
    if isinstance(before, datetime) and before.isoformat() == after.isoformat():
        # In the hour that a clock change repeats, a time equals none in another zone.
        return True
    kind: Any = type(before)
    if kind.__eq__ is object.__eq__ and not isinstance(before, enum.Enum):
        # A lock or a client that a class makes for itself.
        return True
    # NaN does not equal itself, and arrays compare item by item.
    return (before == after) is not False or (before != before and after != after)
