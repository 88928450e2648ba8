"""Records the result of an effect. The effect has happened, so no result is refused: that would repeat it.

A result that its hint reads back is plain JSON. Any other is `{"flexlog.python": NODE}`, where a node is one of:

    ["json", VALUE]     ["list", [NODE, ...]]     ["tuple", [NODE, ...]]     ["dict", [[NODE, NODE], ...]]
    ["float", TEXT]     ["bytes", BASE64]         ["class", "MODULE:NAME", JSON]
    ["fields", "MODULE:NAME", {FIELD: NODE}]      ["unrecorded", WHY]
    ["subclasses", JSON, {"MODULE:NAME": [PATH, ...]}]
"""

import asyncio
import base64
import contextlib
import dataclasses
import enum
import functools
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from ._errors import Misuse, summary
from ._json import Mismatch, from_json, to_json, to_json_exactly
from ._loop import Loop
from ._shapes import SCALARS, alternatives, classes_of, fields_of, find_change, find_conversions, has_secret, hints_in
from ._subclasses import Path, can_convert, convert, find_lost
from ._warnings import Warn, log_once

Read = Callable[[Any, Any, str], Any]

_MARK = "flexlog.python"
_RENAMED = "pass `returns=` with the one class that has its fields now, or keep the old name as an alias"


def record(result: Any, hint: Any, warn: Warn = log_once) -> Any:
    is_exact = hint is Any or hint is type(result)
    if is_exact and (result is None or type(result) is int or (type(result) is str and result.isascii())):
        return result
    # Validators and serializers can raise anything.
    with contextlib.suppress(Exception):
        encoded = to_json(result, "it")
        if is_exact and _is_json(result) and not _is_marked(encoded):
            return encoded
        try:
            decoded = from_json(encoded, hint, "it")
        except Mismatch:
            # The function is stuck when it reads this, and goes on once the hint is corrected.
            if not _is_marked(encoded) and not find_change(result, encoded):
                return encoded
        else:
            if not _is_marked(encoded) and _is_enough(result, encoded, decoded, hint):
                # A hint such as `str` asks for the plain value.
                return encoded if hint in (str, int, float) else _with_subclasses(result, encoded, decoded)
    try:
        return {_MARK: _node(result, 0, warn)}
    except Exception as error:
        return {_MARK: ["unrecorded", ascii(summary(error))]}


def record_plainly(result: Any, hint: Any, name: str) -> Any:
    """For a worker without a revision, which could pass an envelope to an earlier SDK as data."""
    recorded = record(result, hint)
    if not _is_marked(recorded):
        return recorded
    with contextlib.suppress(Exception):
        encoded = to_json_exactly(result, hint, "it", "")
        if not _is_marked(encoded):
            return encoded
    raise Misuse(
        f"the result of the effect {name!r} needs a return annotation that fits it, or newer workers. The effect has "
        "run: supply its result with `retry ID --from OPERATION --answer JSON`"
    )


def _is_json(value: Any) -> bool:
    if type(value) is dict:
        return all(map(_is_json, value)) and all(map(_is_json, value.values()))
    return all(map(_is_json, value)) if type(value) is list else type(value) in SCALARS


def _with_subclasses(result: Any, encoded: Any, decoded: Any) -> Any:
    paths: dict[str, list[Path]] = {}
    for kind, path in find_lost(result, decoded):
        paths.setdefault(_name(kind), []).append(path)
    return {_MARK: ["subclasses", encoded, paths]} if paths else encoded


def _is_marked(encoded: Any) -> bool:
    return isinstance(encoded, dict) and len(encoded) == 1 and isinstance(encoded.get(_MARK), list)


def _is_enough(result: Any, encoded: Any, decoded: Any, hint: Any) -> bool:
    if result == decoded and not find_change(result, decoded, alternatives(hint)):
        return True
    is_plain = not find_change(result, encoded)
    if decoded is encoded:
        return is_plain
    return not find_change(result, decoded, alternatives(hint) if is_plain else None)


def _name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _field_names(kind: Any) -> list[str] | None:
    """The fields of a named tuple or a dataclass, if its constructor does nothing but store them."""
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return list(kind._fields)
    if (
        dataclasses.is_dataclass(kind)
        and not hasattr(kind, "__post_init__")
        and not hasattr(kind, "__pydantic_fields__")
    ):
        fields = dataclasses.fields(kind)
        return [field.name for field in fields] if all(field.init for field in fields) else None
    return None


def _node(value: Any, depth: int, warn: Warn) -> list[Any]:
    # A node takes up to three of the 128 levels that the worker reads.
    if depth > 32:
        raise ValueError("it contains itself or is nested too deeply")
    kind = type(value)
    inner = functools.partial(_node, depth=depth + 1, warn=warn)
    if kind is float:
        return ["float", repr(value)]
    if kind is bytes:
        return ["bytes", base64.b64encode(value).decode()]
    if kind in (list, tuple):
        return [kind.__name__, [inner(item) for item in value]]
    if isinstance(value, dict):
        return ["dict", [[inner(key), inner(item)] for key, item in value.items()]]
    if (names := _field_names(kind)) is not None:
        return ["fields", _name(kind), {name: inner(getattr(value, name)) for name in names}]
    try:
        encoded = to_json_exactly(value, kind, f"a result of the class {kind.__name__}", "return plain values", warn)
    except TypeError as error:
        if (encoded := _serialize(value)) is None:
            return ["unrecorded", str(error)]
        warn(f"an effect's {kind.__name__} reads back changed, and the function gets that: make it read what it writes")
    return ["json", encoded] if kind in SCALARS else ["class", _name(kind), encoded]


def _serialize(value: Any) -> Any:
    """The JSON of a class that rounds or leaves out fields, unless it loses a secret or the class of a member."""
    with contextlib.suppress(TypeError):
        encoded = to_json(value, "it")
        decoded = from_json(encoded, type(value), "it")
        if fields_of(type(value)) and not has_secret(value) and not any(find_conversions(value, decoded, encoded)):
            return encoded
    return None


def restore(recorded: Any, hint: Any, subject: str, read: Read, effect: object) -> Any:
    if not _is_marked(recorded):
        return read(recorded, hint, subject)

    def build(node: Any) -> Any:
        match node:
            case ["json", value]:
                return value
            case ["float", text]:
                return float(text)
            case ["bytes", text]:
                return base64.b64decode(text)
            case ["list", items]:
                return list(map(build, items))
            case ["tuple", items]:
                return tuple(map(build, items))
            case ["dict", entries]:
                return {build(key): build(item) for key, item in entries}
            case ["subclasses", encoded, paths]:
                # Without the class, no code can tell its values from plain ones.
                kinds = {name: _find_class(name, hint) or _find_local_class(name, effect) for name in paths}
                known = {name: kind for name, kind in kinds.items() if kind and can_convert(kind)}
                places = [(kind, tuple(path)) for name, kind in known.items() for path in paths[name]]
                return convert(read(encoded, hint, subject), places)
            case ["class", name, encoded] if kind := _find_class(name, hint) or _find_successor(encoded, hint):
                return read(encoded, kind, subject)
            case ["fields", name, fields] if kind := _find_class(name, hint) or _find_successor(fields, hint):
                values = {field: build(item) for field, item in fields.items()}
                if (names := _field_names(kind)) is not None:
                    return kind(**{field: values[field] for field in names if field in values})
                return read(to_json(values, subject), kind, subject)
            case ["class" | "fields", name, _]:
                return Unrecorded(f"{subject} has the class {name}, which no loaded module has: {_RENAMED}")
        return Unrecorded(
            f"{subject} is used, but could not be recorded ({node[-1]}). The effect has run: correct it, and supply "
            "this call's result with `retry ID --from OPERATION --answer JSON`"
        )

    return build(recorded[_MARK])


def _find_class(name: str, hint: Any) -> Any:
    for each in hints_in(hint):
        if isinstance(each, type) and _name(each) == name:
            return each
    # A journal must not cause an import.
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, part, None)
    return found if isinstance(found, type) else None


def _find_successor(encoded: Any, hint: Any) -> Any:
    """The class in the hint that best fits a value whose own class was renamed, unless another fits as well."""
    for hints in classes_of(hint), hints_in(hint):
        distances = {}
        for kind in hints:
            if not isinstance(kind, type) or kind is Any or kind.__module__ == "builtins":
                continue
            names = _field_names(kind) or fields_of(kind)
            if isinstance(encoded, dict) and names and not encoded.keys().isdisjoint(names):
                distances[kind] = len(encoded.keys() ^ set(names))
                continue
            # An enum, or a model with aliases.
            with contextlib.suppress(TypeError):
                from_json(encoded, kind, "it")
                distances[kind] = sys.maxsize
        best = [kind for kind, distance in distances.items() if distance == min(distances.values())]
        if best:
            return best[0] if len(best) == 1 else None
    return None


def _find_local_class(name: str, effect: object) -> Any:
    """A class that a function defines: the one that the effect captures, or else the latest enum of that name."""
    candidates: list[Any] = [enum.Enum]
    for kind in candidates:
        candidates += kind.__subclasses__()
    for cell in getattr(effect, "__closure__", None) or ():
        with contextlib.suppress(ValueError):
            candidates += [cell.cell_contents, type(cell.cell_contents)]
    return next((each for each in reversed(candidates) if issubclass(type(each), type) and _name(each) == name), None)


class Unrecorded:
    """Stands for a value such as an HTTP response. The function may ignore it, and is stuck if it uses it."""

    def __init__(self, why: str) -> None:
        self.why = why


def _refuse_use(value: Unrecorded, *_arguments: object) -> NoReturn:
    error = Misuse(object.__getattribute__(value, "why"))
    if isinstance(loop := asyncio._get_running_loop(), Loop):
        loop.fault = loop.fault or error
    raise error


_USES = (
    "getattribute bool eq lt le gt ge hash str repr format len iter getitem contains call "
    "index float add radd sub rsub mul rmul"
)
for _use in _USES.split():
    setattr(Unrecorded, f"__{_use}__", _refuse_use)
