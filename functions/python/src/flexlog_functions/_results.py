"""Records the result of an effect. The effect has happened, so no result is refused: that would repeat it.

A result that its hint reads back is plain JSON. Any other is `{"flexlog.python": NODE}`, where a node is one of:

    ["json", VALUE]     ["list", [NODE, ...]]     ["tuple", [NODE, ...]]     ["dict", [[NODE, NODE], ...]]
    ["float", TEXT]     ["bytes", BASE64]         ["class", "MODULE:NAME", JSON]
    ["fields", "MODULE:NAME", {FIELD: NODE}]      ["unrecorded", WHY]
"""

import asyncio
import base64
import contextlib
import dataclasses
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from ._errors import Misuse, summary
from ._json import Mismatch, from_json, to_json, to_json_exactly
from ._loop import Loop
from ._shapes import SCALARS, alternatives, find_change, hints_in

Read = Callable[[Any, Any, str], Any]

_MARK = "flexlog.python"


def record(result: Any, hint: Any) -> Any:
    # Validators and serializers can raise anything.
    with contextlib.suppress(Exception):
        encoded = to_json(result, "it")
        if not _is_marked(encoded) and _is_enough(result, encoded, hint):
            return encoded
    try:
        return {_MARK: _node(result, 0)}
    except Exception as error:
        return {_MARK: ["unrecorded", ascii(summary(error))]}


def _is_marked(encoded: Any) -> bool:
    return isinstance(encoded, dict) and len(encoded) == 1 and isinstance(encoded.get(_MARK), list)


def _is_enough(result: Any, encoded: Any, hint: Any) -> bool:
    if result is encoded and hint in (Any, type(result)):
        return True
    is_plain = not find_change(result, encoded)
    try:
        decoded = from_json(encoded, hint, "it")
    except Mismatch:
        # The function is stuck when it reads this, and goes on once the hint is corrected.
        return is_plain
    # Earlier SDKs write and read such a result, as an `IntEnum` without a hint, in this form.
    if result == decoded and not find_change(result, decoded, alternatives(hint)):
        return True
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


def restore(recorded: Any, hint: Any, subject: str, read: Read) -> Any:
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
            case ["class", name, encoded] if kind := _find_class(name, hint):
                return read(encoded, kind, subject)
            case ["fields", name, fields] if (kind := _find_class(name, hint)) and _field_names(kind) is not None:
                return kind(**{field: build(item) for field, item in fields.items()})
            case ["class" | "fields", name, _]:
                return Unrecorded(f"{subject} has the class {name}, which no loaded module has: pass `returns=`")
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
