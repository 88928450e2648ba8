"""Values that equal their JSON but have another class, such as the members of a `StrEnum`.

A *path* lists the keys, indexes and field names that lead to such a value. It ends with None for the key itself.
"""

import enum
from collections import Counter, OrderedDict
from collections.abc import Iterator
from typing import Any

from ._shapes import parts_of

Path = tuple[Any, ...]

_BASES = (str, int, float, list, dict)


def find_lost(value: Any, decoded: Any, path: Path = ()) -> Iterator[tuple[type, Path]]:
    """The classes that `decoded` lacks."""
    if _is_lost(value, decoded):
        yield type(value), path
    if (old := parts_of(value)) and (new := parts_of(decoded)):
        keys = {key: key for key in new}
        for key, part in old.items():
            if key in new and isinstance(key, str | int):
                if type(key) is not str and _is_lost(key, keys[key]):
                    yield type(key), (*path, key, None)
                if type(part) not in (str, int, float):
                    yield from find_lost(part, new[key], (*path, key))


def _is_lost(value: Any, decoded: Any) -> bool:
    kind = type(value)
    # The encoder leaves a subclass of a scalar as it is.
    is_plain = type(decoded) in _BASES or (value is decoded and not isinstance(value, enum.Enum))
    if kind in _BASES or not is_plain or not can_convert(kind):
        return False
    return isinstance(value, enum.Enum) or not getattr(value, "__dict__", None)


def can_convert(kind: Any) -> bool:
    """Whether `kind(plain)` gives the value back."""
    if issubclass(kind, enum.Enum) or kind in (Counter, OrderedDict):
        return True
    return any(kind.__new__ is base.__new__ and kind.__init__ is base.__init__ for base in _BASES)


def convert(value: Any, places: list[tuple[type, Path]]) -> Any:
    """Undoes the losses. It may change `value`."""
    parts = parts_of(value) or {}
    inner: dict[Any, list[tuple[type, Path]]] = {}
    keys = {}
    for kind, path in places:
        if path[1:] == (None,):
            keys[path[0]] = kind(path[0])
        elif path and path[0] in parts:
            inner.setdefault(path[0], []).append((kind, path[1:]))
    converted = {key: convert(parts[key], below) for key, below in inner.items()}
    if type(value) is dict:
        value = {keys.get(key, key): part for key, part in (parts | converted).items()}
    elif type(value) in (list, tuple):
        value = type(value)((parts | converted).values())
    elif not isinstance(value, dict | list | tuple):
        for name, part in converted.items():
            object.__setattr__(value, name, part)
    return next((kind(value) for kind, path in places if not path), value)
