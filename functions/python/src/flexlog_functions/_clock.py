"""Lets the methods of the classes in a hint see a call's time while a value is read, as `__post_init__` may need."""

import contextlib
import threading
import types
from collections.abc import Iterator
from typing import Any

from ._pydantic import validators_read_clock
from ._shapes import cached_by_identity, fields_of, hints_in
from ._sources import CallTime, call_time, clock, reads_clock, with_source

_replacing = threading.RLock()


@cached_by_identity
def _readers_in(hint: Any) -> list[tuple[Any, str]]:
    """The attributes that read the clock, each with its owner."""
    readers: list[tuple[Any, str]] = []
    for kind in hints_in(hint):
        if not isinstance(kind, type) or fields_of(kind) is None:
            continue
        for base in kind.__mro__:
            if not base.__module__.startswith(("builtins", "pydantic.", "typing")):
                readers += [(base, name) for name, each in vars(base).items() if _is_method(each) and reads_clock(each)]
        privates = getattr(kind, "__private_attributes__", {}).values()
        readers += [(each, "default_factory") for each in privates if reads_clock(each.default_factory)]
    return readers


def _is_method(member: Any) -> bool:
    return isinstance(member, types.FunctionType | classmethod | staticmethod)


@cached_by_identity
def depends_on_clock(hint: Any) -> bool:
    return bool(_readers_in(hint)) or any(map(validators_read_clock, hints_in(hint)))


@contextlib.contextmanager
def stopped_at(milliseconds: int, hint: Any) -> Iterator[None]:
    """Other threads may call a replaced method meanwhile. For them it shows the real time."""
    with _replacing, contextlib.ExitStack() as restore:
        restore.callback(call_time.reset, call_time.set(CallTime(milliseconds)))
        for owner, name in _readers_in(hint):
            original = vars(owner)[name] if isinstance(owner, type) else getattr(owner, name)
            restore.callback(setattr, owner, name, original)
            setattr(owner, name, with_source(original, clock))
        yield
