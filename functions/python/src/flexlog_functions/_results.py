"""Records the result of an effect. The effect has happened, so no result is refused: that would repeat it.

A result that its hint reads back is plain JSON. Any other is `{"flexlog.python": NODE}`, where a node is one of:

    ["json", VALUE]     ["list", [NODE, ...]]     ["tuple", [NODE, ...]]     ["dict", [[NODE, NODE], ...]]
    ["float", TEXT]     ["bytes", BASE64]         ["class", "MODULE:NAME", JSON]
    ["fields", "MODULE:NAME", {FIELD: NODE}]      ["unrecorded", WHY]
    ["subclasses", JSON, {"MODULE:NAME": [PATH, ...]}]

The last is for values that equal their JSON but have another class, such as the members of a `StrEnum`. A path leads
to such a value, or ends with None for the key itself.
"""

import asyncio
import base64
import contextlib
import dataclasses
import enum
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from . import _shapes as shapes
from ._errors import Misuse, summary
from ._json import Mismatch, from_json, to_json, to_json_exactly
from ._loop import Loop
from ._shapes import SCALARS, Path, fields_of, find_change, parts_of

Read = Callable[[Any, Any, str], Any]

_MARK = "flexlog.python"
_BASES = (str, int, float, list, dict)
_RENAMED = "pass `returns=` with the one class that has its fields now, or keep the old name as an alias"


def record(result: Any, hint: Any) -> Any:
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
        return {_MARK: _node(result, 0)}
    except Exception as error:
        return {_MARK: ["unrecorded", ascii(summary(error))]}


def _is_json(value: Any) -> bool:
    if type(value) is dict:
        return all(map(_is_json, value)) and all(map(_is_json, value.values()))
    return all(map(_is_json, value)) if type(value) is list else type(value) in SCALARS


def _with_subclasses(result: Any, encoded: Any, decoded: Any) -> Any:
    paths: dict[str, list[Path]] = {}
    for value, plain, path in _pairs(result, decoded, ()):
        is_enum = isinstance(value, enum.Enum)
        # The encoder leaves a subclass of a scalar as it is.
        is_lost = type(value) not in _BASES and (type(plain) in _BASES or (value is plain and not is_enum))
        if is_lost and _can_convert(type(value)) and (is_enum or not getattr(value, "__dict__", None)):
            paths.setdefault(_name(type(value)), []).append(path)
    return {_MARK: ["subclasses", encoded, paths]} if paths else encoded


def _pairs(value: Any, decoded: Any, path: Path) -> Iterator[tuple[Any, Any, Path]]:
    """The members and keys that both have."""
    yield value, decoded, path
    if (old := parts_of(value)) and (new := parts_of(decoded)):
        keys = {key: key for key in new}
        for key, part in old.items():
            if key in new and isinstance(key, str | int) and type(key) not in SCALARS:
                yield key, keys[key], (*path, key, None)
            if key in new and isinstance(key, str | int) and type(part) not in SCALARS:
                yield from _pairs(part, new[key], (*path, key))


def _can_convert(kind: Any) -> bool:
    """Whether `kind(plain)` gives the value back."""
    is_bare = any(kind.__new__ is base.__new__ and kind.__init__ is base.__init__ for base in _BASES)
    return is_bare or issubclass(kind, enum.Enum) or kind in (Counter, OrderedDict)


def _convert(value: Any, places: list[tuple[type, Path]]) -> Any:
    """Gives the members at the paths their classes. It may change `value`."""
    parts = parts_of(value) or {}
    inner: dict[Any, list[tuple[type, Path]]] = {}
    keys = {}
    for kind, path in places:
        if path[1:] == (None,):
            keys[path[0]] = kind(path[0])
        elif path and path[0] in parts:
            inner.setdefault(path[0], []).append((kind, path[1:]))
    converted = {key: _convert(parts[key], below) for key, below in inner.items()}
    if type(value) is dict:
        value = {keys.get(key, key): part for key, part in (parts | converted).items()}
    elif type(value) in (list, tuple):
        value = type(value)((parts | converted).values())
    elif not isinstance(value, dict | list | tuple):
        for name, part in converted.items():
            object.__setattr__(value, name, part)
    return next((kind(value) for kind, path in places if not path), value)


def _is_marked(encoded: Any) -> bool:
    return isinstance(encoded, dict) and len(encoded) == 1 and isinstance(encoded.get(_MARK), list)


def _is_enough(result: Any, encoded: Any, decoded: Any, hint: Any) -> bool:
    # A hint may ask for a conversion of plain values, as of a dict to the dataclass that is declared.
    if result == decoded or not find_change(result, encoded):
        return not any(shapes.find_confusions(result, decoded, encoded, hint))
    return not find_change(result, decoded)


def _name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _field_names(kind: Any) -> list[str] | None:
    """The fields of a named tuple or a dataclass, if its constructor does nothing but store them."""
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return list(kind._fields)
    if not dataclasses.is_dataclass(kind) or hasattr(kind, "__post_init__") or hasattr(kind, "__pydantic_fields__"):
        return None
    fields = dataclasses.fields(kind)
    return [field.name for field in fields] if all(field.init for field in fields) else None


def _node(value: Any, depth: int) -> list[Any]:
    # A node takes up to three of the 128 levels that the worker reads.
    if depth > 32:
        raise ValueError("it contains itself or is nested too deeply")
    kind = type(value)
    if kind is float:
        return ["float", repr(value)]
    if kind is bytes:
        return ["bytes", base64.b64encode(value).decode()]
    if kind in (list, tuple):
        return [kind.__name__, [_node(item, depth + 1) for item in value]]
    if isinstance(value, dict):
        return ["dict", [[_node(key, depth + 1), _node(item, depth + 1)] for key, item in value.items()]]
    if (names := _field_names(kind)) is not None:
        return ["fields", _name(kind), {name: _node(getattr(value, name), depth + 1) for name in names}]
    try:
        encoded = to_json_exactly(value, kind, "it", "return plain values")
    except TypeError as error:
        return ["unrecorded", str(error)]
    return ["json", encoded] if kind in SCALARS else ["class", _name(kind), encoded]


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
                known = {name: kind for name, kind in kinds.items() if kind and _can_convert(kind)}
                places = [(kind, tuple(path)) for name, kind in known.items() for path in paths[name]]
                return _convert(read(encoded, hint, subject), places)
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
    for each in shapes.hints_in(hint):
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
    for hints in shapes.classes_of(hint), shapes.hints_in(hint):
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
    why = object.__getattribute__(value, "why")
    if isinstance(loop := asyncio._get_running_loop(), Loop):
        loop.stop_call(why)
    raise Misuse(why)


_USES = (
    "getattribute bool eq lt le gt ge hash str repr format len iter getitem contains call "
    "index float add radd sub rsub mul rmul"
)
for _use in _USES.split():
    setattr(Unrecorded, f"__{_use}__", _refuse_use)
