"""Conversion between Python values and JSON."""

import collections.abc
import dataclasses
import enum
import functools
import json
import math
import reprlib
import typing
from collections import deque
from collections.abc import Callable, Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from . import _shapes as shapes
from ._pydantic import adapter, run_factory, validate
from ._shapes import UNIONS, cached_by_identity, fields_of, is_model, parts_of, with_json
from ._unreadable import TOO_DEEP, Unreadable, is_too_deep
from ._warnings import Warn, log_once

Decoder = Callable[[Any], Any]

dumps = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False, check_circular=False).encode

_SCALARS = (type(None), bool, int, str)
_LISTS = (list, collections.abc.Sequence)
_DICTS = (dict, collections.abc.Mapping)
_FROM_TEXT: dict[type, Decoder] = {
    datetime: lambda text: datetime.fromisoformat(text.replace("Z", "+00:00")),
    date: date.fromisoformat,
    Decimal: Decimal,
    UUID: UUID,
}
_QUALIFIERS = ("Required", "NotRequired", "ReadOnly", "Final")


class Mismatch(TypeError):
    """A value does not fit JSON or its type hint. `path` grows as the exception passes the enclosing values."""

    def __init__(self, reason: str, subject: str = "the value", path: Sequence[str | int] = ()) -> None:
        super().__init__(reason)
        self.subject = subject
        self.path = list(path)

    def __str__(self) -> str:
        place = "".join(f"[{part!r}]" for part in reversed(self.path))
        return f"{self.subject}{place and ' at '}{place} {self.args[0]}"


def to_json(value: object, subject: str) -> Any:
    """A copy of the value that has only JSON's types. `subject` names it in errors."""
    try:
        return _encode(value)
    except Mismatch as mismatch:
        mismatch.subject = subject
        raise
    except RecursionError:
        raise TypeError(f"{subject} contains itself or is nested too deeply: flatten it") from None


def from_json(value: Any, hint: Any, subject: str) -> Any:
    """The value as the type that `hint` names."""
    try:
        return value if hint is Any else _decoder(hint)(value)
    except Mismatch as mismatch:
        mismatch.subject = subject
        raise


def check_from_outside(value: Any, subject: str) -> None:
    if isinstance(value, Unreadable):
        raise Mismatch(value.why, subject)
    if is_too_deep(value):
        raise Mismatch(TOO_DEEP, subject)
    try:
        dumps(value).encode()
    except ValueError:
        # JSON's text can spell a lone surrogate, or a number beyond a float. This names the place.
        to_json(value, subject)


def to_json_for(value: object, hint: Any, subject: str, warn: Warn = log_once, is_result: bool = False) -> Any:
    """`to_json` for a value that its receiver reads by `hint`, and must not mistake for another member of a union."""
    encoded = to_json(value, subject)
    try:
        decoded = from_json(encoded, hint, subject) if shapes.alternatives(hint) else value
    except Exception:
        # A receiver that uses this hint refuses the value itself.
        return encoded
    for before, after, path in shapes.find_confusions(value, decoded, encoded, hint):
        advice = "tell the members of the union apart, as by classes with a `Literal` field"
        are_classes = fields_of(type(before)) is not None and fields_of(type(after)) is not None
        # A result may go to a caller without this hint, for whom a time is a text anyway.
        if are_classes or not (is_result or before == after):
            raise Mismatch(f"is {before!r:.100}, but would read back as {after!r:.100}: {advice}", subject, path[::-1])
        warn(f"a union reads a value of {type(before).__name__} as {type(after).__name__}: {advice}")
    return encoded


def to_json_exactly(value: object, hint: Any, subject: str, advice: str, warn: Warn = log_once) -> Any:
    """`to_json_for` for a value that the function will read back by `hint`, and that must then be the same."""
    encoded = to_json_for(value, hint, subject, warn) if shapes.alternatives(hint) else to_json(value, subject)
    if (decoded := from_json(encoded, hint, subject)) != value:
        raise Mismatch(f"is {reprlib.repr(value)}, but would read back as {reprlib.repr(decoded)}: {advice}", subject)
    return encoded


def check_text(text: str, subject: str) -> str:
    if type(text) is str and text.isascii():
        return text
    if not isinstance(text, str):
        raise TypeError(f"{subject} is {reprlib.repr(text)}, but must be a str: convert it")
    checked: str = to_json(text, subject)
    return checked


def _at(part: str | int, convert: Decoder, value: Any) -> Any:
    try:
        return convert(value)
    except Mismatch as mismatch:
        mismatch.path.append(part)
        raise


def _encode(value: Any) -> Any:
    if value is None or type(value) is int or (type(value) is str and value.isascii()):
        return value
    if isinstance(value, enum.Enum):
        return _encode(value.value)
    if isinstance(value, str):
        try:
            value.encode()
        except UnicodeEncodeError:
            raise Mismatch("has a lone surrogate, which is not Unicode: encode the text as base64") from None
    if isinstance(value, float) and not math.isfinite(value):
        raise Mismatch(f"is {value}, which JSON lacks: use None or a text")
    if isinstance(value, (str, int, float)):
        return value
    if isinstance(value, dict):
        return {_encode_key(key): _at(key, _encode, item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_at(index, _encode, item) for index, item in enumerate(value)]
    return _encode_object(value)


def _encode_key(key: object) -> Any:
    if not isinstance(key, str):
        raise Mismatch(f"has the key {reprlib.repr(key)}, but the keys of JSON are texts: convert it with str()")
    return _encode(key)


def _encode_object(value: Any) -> Any:
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, Decimal | UUID):
        return str(value)
    if not isinstance(value, type):
        if dataclasses.is_dataclass(value):
            return _encode({field.name: getattr(value, field.name) for field in _fields(value)})
        if hasattr(value, "model_dump"):
            return _encode_model(value)
        if hasattr(type(value), "__get_pydantic_core_schema__"):
            encoded = _encode(adapter(type(value)).dump_python(value, mode="json"))
            _check_written(value, encoded)
            return encoded
    advice = "use a dict, a list, a dataclass or a Pydantic model"
    if isinstance(value, set | frozenset):
        advice = "use sorted(), since the order of a set differs between replays"
    elif isinstance(value, bytes | bytearray):
        advice = "decode it, or encode it as base64"
    elif isinstance(value, collections.abc.Awaitable):
        advice = "await it"
    raise Mismatch(f"has the type {type(value).__name__}, which JSON lacks: {advice}")


def _encode_model(model: Any) -> Any:
    encoded = _encode(model.model_dump(mode="json", by_alias=True, round_trip=True))
    try:
        written = model.model_dump(by_alias=True, round_trip=True, warnings=False)
    except Exception:
        # Such as for a set of models, which are not hashable as dicts.
        written = model
    _check_written(written, encoded)
    if has_sets(type(model)):
        for part, items in with_json(model, encoded):
            # Only numbers have the same hash, and thus the same order, in every process.
            is_unordered = isinstance(part, set | frozenset) and not all(isinstance(each, int | float) for each in part)
            if is_unordered and isinstance(items, list):
                items.sort(key=dumps)
    return encoded


def _check_written(value: Any, encoded: Any) -> None:
    """Refuses what Pydantic replaces by itself. What a class's own serializers write is their choice."""
    if encoded is None and isinstance(value, float):
        _encode(value)
    elif type(encoded) is str and hasattr(value, "get_secret_value"):
        masks = ("**********", str(value))
        if encoded and encoded in masks and encoded != value.get_secret_value():
            advice = "pass its name and load it in an effect, or give the field a serializer for what is to be sent"
            raise Mismatch(f"is a secret, and would arrive as asterisks: {advice}")
    elif isinstance(encoded, dict | list):
        members = list(value) if isinstance(value, set | frozenset | deque) else value
        for name, part, member in shapes.parts_with_json(members, encoded):
            _at(name, functools.partial(_check_written, part), member)


@cached_by_identity
def has_sets(kind: Any) -> bool:
    return any(hint is set or hint is frozenset for hint in shapes.hints_in(kind))


def _pydantic_decoder(hint: Any) -> Decoder:
    read = functools.partial(validate, hint, adapter(hint).validate_json)
    return lambda value: _construct("value", read, dumps(value))


def _is_for_pydantic(metadata: Any) -> bool:
    packages = {base.__module__.partition(".")[0] for base in type(metadata).__mro__}
    return bool(packages & {"pydantic", "annotated_types"}) or hasattr(metadata, "__get_pydantic_core_schema__")


def _fields(dataclass: Any) -> list[dataclasses.Field[Any]]:
    return [field for field in dataclasses.fields(dataclass) if field.init]


def _unexpected(value: Any, expected: str) -> Mismatch:
    return Mismatch(f"is {reprlib.repr(value)}, but must be {expected}")


def _expect(kind: type, value: Any) -> Any:
    if type(value) is not kind and not (isinstance(value, kind) and kind is str):
        raise _unexpected(value, "None" if kind is type(None) else f"of the type {kind.__name__}")
    return value


def _construct(name: str, construct: Decoder, value: Any) -> Any:
    try:
        return construct(value)
    except (ValueError, ArithmeticError) as error:
        raise Mismatch(f"is not a valid {name}: {error}") from error


@cached_by_identity
def _decoder(hint: Any) -> Decoder:
    origin = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if hint is Any or hint is object or isinstance(hint, typing.TypeVar):
        return lambda value: value
    if hint is None or hint in _SCALARS:
        return functools.partial(_expect, hint or type(None))
    if hint is float:
        return lambda value: _construct("float", float, value) if type(value) is int else _expect(float, value)
    if origin is typing.Annotated:
        try:
            if any(map(_is_for_pydantic, arguments[1:])):
                return _pydantic_decoder(hint)
        except (ImportError, TypeError, RuntimeError) as error:
            log_once(f"the constraints of {hint!r} are not checked, since that needs Pydantic to read it: {error}")
        return _decoder(arguments[0])
    if arguments and getattr(origin, "_name", None) in _QUALIFIERS:
        return _decoder(arguments[0])
    if hasattr(hint, "__supertype__"):  # NewType
        return _decoder(hint.__supertype__)
    if type(hint).__name__ == "TypeAliasType":  # It may be recursive, so it is resolved when needed.
        return lambda value: _decoder(hint.__value__)(value)
    if origin in UNIONS:
        has_choice = sum(argument not in (*_SCALARS, float) for argument in arguments) > 1
        return functools.partial(_decode_union, hint, [_decoder(argument) for argument in arguments], has_choice)
    if origin is typing.Literal:
        return functools.partial(_decode_literal, arguments)
    if origin in _LISTS:
        return functools.partial(_decode_list, _decoder(arguments[0] if arguments else Any))
    if origin is tuple:
        return functools.partial(_decode_tuple, arguments or (Any, ...))
    if origin in _DICTS:
        key, item = map(_decoder, arguments or (Any, Any))
        return lambda value: {key(name): _at(name, item, each) for name, each in _expect(dict, value).items()}
    if isinstance(origin, type) and (decoder := _class_decoder(origin, hint)):
        return decoder
    raise TypeError(f"JSON cannot be read as {hint!r}: use JSON's types, a dataclass, a TypedDict or a Pydantic model")


def _class_decoder(kind: Any, hint: Any) -> Decoder | None:
    if kind in _FROM_TEXT:
        return lambda value: _construct(kind.__name__, _FROM_TEXT[kind], _expect(str, value))
    if issubclass(kind, enum.Enum):
        return functools.partial(_construct, kind.__name__, kind)
    if is_model(kind):
        read = functools.partial(validate, kind, kind.model_validate_json)
        return lambda value: _construct(kind.__name__, read, dumps(value))
    if dataclasses.is_dataclass(kind) or hasattr(kind, "__required_keys__"):
        return functools.partial(_decode_fields, kind, hint)
    if hasattr(kind, "__get_pydantic_core_schema__"):
        return _pydantic_decoder(hint)
    return None


def _decode_union(hint: Any, members: list[Decoder], has_choice: bool, value: Any) -> Any:
    """The first of the members that ignore the fewest fields, and then add the fewest."""
    mismatches = []
    candidates = []
    for member in members:
        try:
            decoded = member(value)
        except Mismatch as mismatch:
            mismatches.append(mismatch)
            continue
        distance = _distance(decoded, value) if has_choice else (0, 0)
        if distance == (0, 0):
            return decoded
        candidates.append((distance, decoded))
    if candidates:
        return min(candidates, key=lambda candidate: candidate[0])[1]
    deepest = max(mismatches, key=lambda mismatch: len(mismatch.path))
    raise deepest if deepest.path else _unexpected(value, f"of the type {hint}")


def _distance(decoded: Any, value: Any) -> tuple[int, int]:
    """How many of the JSON's fields were ignored, and how many defaults were added."""
    ignored = added = 0
    for part, members in with_json(decoded, value):
        if isinstance(members, dict) and (names := parts_of(part)) is not None:
            used = len(names)
            if fields := fields_of(type(part)):
                used = sum(any(key in members for key in shapes.json_keys(name, fields.get(name))) for name in names)
            ignored += len(members) - used
            added += len(names) - used
    return ignored, added


def _decode_literal(choices: tuple[Any, ...], value: Any) -> Any:
    for choice in choices:
        encoded = _encode(choice)
        if type(encoded) is type(value) and encoded == value:
            return choice
    raise _unexpected(value, f"one of {list(choices)}")


def _decode_list(item: Decoder, value: Any) -> list[Any]:
    return [_at(index, item, each) for index, each in enumerate(_expect(list, value))]


def _decode_tuple(hints: tuple[Any, ...], value: Any) -> tuple[Any, ...]:
    if hints[-1] is ...:
        return tuple(_decode_list(_decoder(hints[0]), value))
    if len(_expect(list, value)) != len(hints):
        raise _unexpected(value, f"a list of {len(hints)} items")
    return tuple(_at(index, _decoder(hint), value[index]) for index, hint in enumerate(hints))


def _substitute(hint: Any, variables: dict[Any, Any]) -> Any:
    if isinstance(hint, typing.TypeVar):
        return variables.get(hint, hint)
    if variables and typing.get_origin(hint) and (parameters := getattr(hint, "__parameters__", ())):
        return hint[tuple(variables.get(each, each) for each in parameters)]
    return hint


@cached_by_identity
def _layout(declared: Any) -> list[tuple[str, Decoder, bool]]:
    """The name and the decoder of each field, and whether it is required."""
    kind: Any = typing.get_origin(declared) or declared
    variables = dict(zip(getattr(kind, "__parameters__", ()), typing.get_args(declared), strict=False))
    # A dataclass of Pydantic applies its constraints itself.
    generic = typing.get_type_hints(kind, include_extras=not hasattr(kind, "__pydantic_fields__"))
    hints = {name: _substitute(hint, variables) for name, hint in generic.items()}
    if not dataclasses.is_dataclass(kind):
        return [(name, _decoder(hint), name in kind.__required_keys__) for name, hint in hints.items()]
    absent = dataclasses.MISSING
    return [
        (field.name, _decoder(hints[field.name]), field.default is absent and field.default_factory is absent)
        for field in _fields(kind)
    ]


def _decode_fields(kind: Any, hint: Any, value: Any) -> Any:
    """Reads a dataclass or a TypedDict. Unknown fields are ignored, so that a newer writer can add some."""
    _expect(dict, value)
    fields = {}
    for name, decoder, is_required in _layout(hint):
        if name in value:
            fields[name] = _at(name, decoder, value[name])
        elif is_required:
            raise Mismatch(f"lacks the field {name!r} of {kind.__name__}")
    return _construct(kind.__name__, functools.partial(_instantiate, kind), fields)


def _instantiate(kind: Any, fields: dict[str, Any]) -> Any:
    if hasattr(kind, "__pydantic_fields__"):
        return validate(kind, lambda given: kind(**given), fields)
    if run := run_factory.get():
        for name, field in (fields_of(kind) or {}).items():
            if field.init and name not in fields and shapes.is_generated(field.default_factory):
                fields[name] = run(field.default_factory)
    return kind(**fields)
