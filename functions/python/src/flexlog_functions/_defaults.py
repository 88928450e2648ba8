"""Reads JSON so that every replay gets the same value, although classes generate defaults.

Recording the generated values would take an operation, which the journals of calls in progress lack. So a
`default_factory` runs with the call's clock and UUIDs, and a field that still differs between two readings makes the
call stuck if it is used.
"""

import datetime
import enum
import functools
import time
import types
import uuid
from collections.abc import Callable
from typing import Any

from ._errors import Misuse
from ._json import Mismatch, from_json, to_json_for
from ._results import Unrecorded
from ._shapes import Change, fields_of, find_change, is_model, json_keys, parts_of, with_json

# A factory may reach the clock through this many functions, modules and classes.
_MAX_DEPTH = 5

_NewUuid = Callable[[], uuid.UUID]


def read_repeatably(encoded: Any, hint: Any, subject: str, now: int, new_uuid: _NewUuid | None) -> Any:
    value = from_json(encoded, hint, subject)
    if value is encoded or (type(value) in (dict, list) and value == encoded):
        return value
    sources = _Sources(now, new_uuid)
    try:
        if sources.fill_in(value, encoded):
            value = from_json(encoded, hint, subject)
    except Mismatch as mismatch:
        raise Misuse(f"a generated default in {subject} cannot be kept for replays: {mismatch}") from None
    again = from_json(encoded, hint, subject)
    if find_change(value, again):
        _withhold_changes(value, again, encoded, subject)
        if change := find_change(value, again):
            raise Misuse(_describe(change, subject))
    return value


def _describe(change: Change, subject: str) -> str:
    advice = "have the sender supply it, or generate it in the function, with `ctx.uuid` or `ctx.run`"
    reason = f"reads as another value each time, so it would change in a replay: {advice}"
    return str(Mismatch(reason, subject, change.path))


def _withhold_changes(value: Any, again: Any, encoded: Any, subject: str) -> None:
    """Gives both readings the same stand-in for each field in which they differ, the innermost first."""
    pairs = list(zip(with_json(value, encoded), with_json(again, encoded), strict=False))
    for (first, _), (second, _) in reversed(pairs):
        if type(first) is not type(second) or fields_of(type(first)) is None:
            continue
        private = getattr(first, "__pydantic_private__", None) or {}
        for name, part in (getattr(first, "__dict__", {}) | (parts_of(first) or {}) | private).items():
            other = getattr(second, name, None)
            # No stand-in can refuse a comparison with `is`.
            if type(part) is not type(other) or issubclass(type(part), bool | enum.Enum):
                continue
            if change := find_change(part, other):
                change.path.append(name)
                stand_in = Unrecorded(_describe(change, f"{type(first).__name__} in {subject}"))
                for owner in first, second:
                    (setattr if name in private else object.__setattr__)(owner, name, stand_in)


class _Sources:
    """The call's clock and UUIDs, in place of the system's."""

    def __init__(self, now: int, new_uuid: _NewUuid | None) -> None:
        self._now = now
        self._new_uuid = new_uuid

    def fill_in(self, value: Any, encoded: Any) -> bool:
        """Adds the generated defaults to the JSON, so that validators see them. Returns whether there were any."""
        has_changed = False
        for part, members in with_json(value, encoded):
            for name, field, factory in _factories(part, members):
                key = json_keys(name, field)[0]
                if isinstance(factory, type) and fields_of(factory):
                    inner: dict[str, Any] = {}
                    if self.fill_in(getattr(part, name), inner):
                        members[key] = inner
                        has_changed = True
                elif (repeatable := self._replace(factory, (), _MAX_DEPTH)) is not factory:
                    default = repeatable()
                    # An older worker sends no seed, so a factory that mixes the clock with a UUID is still random.
                    if not self._new_uuid and find_change(default, repeatable()):
                        continue
                    members[key] = to_json_for(default, Any, f"the default of {name!r}")
                    has_changed = True
        return has_changed

    @functools.cached_property
    def _replacements(self) -> dict[Any, Callable[..., Any]]:
        seconds = self._now / 1000

        def now(tz: datetime.tzinfo | None = None) -> datetime.datetime:
            return datetime.datetime.fromtimestamp(seconds, tz)

        return {
            uuid.uuid4: self._new_uuid or uuid.uuid4,
            time.time: lambda: seconds,
            time.time_ns: lambda: self._now * 10**6,
            datetime.datetime.now: now,
            datetime.datetime.today: now,
            datetime.datetime.utcnow: lambda: now(datetime.timezone.utc).replace(tzinfo=None),
            datetime.date.today: lambda: now().date(),
        }

    def _replace(self, target: Any, names: tuple[str, ...], depth: int) -> Any:
        """A copy that uses these sources, or `target` itself if it uses none. `names` are the attributes in use."""
        if isinstance(target, types.FunctionType | types.BuiltinFunctionType) and target in self._replacements:
            return self._replacements[target]
        if depth == 0:
            return target
        if isinstance(target, functools.partial):
            inner = self._replace(target.func, (), depth - 1)
            return target if inner is target.func else functools.partial(inner, *target.args, **target.keywords)
        if isinstance(target, types.FunctionType):
            code = target.__code__
            if replaced := self._replace_among(target.__globals__, code.co_names, depth):
                scope = target.__globals__ | replaced
                function = types.FunctionType(code, scope, None, target.__defaults__, target.__closure__)
                function.__kwdefaults__ = target.__kwdefaults__
                return function
        elif isinstance(target, types.ModuleType) or target is datetime.datetime or target is datetime.date:
            members = {name: getattr(target, name) for name in names if hasattr(target, name)}
            if replaced := self._replace_among(members, names, depth):
                # A class stays callable.
                stand_in = functools.partial(target) if callable(target) else types.SimpleNamespace()
                vars(stand_in).update(members | replaced)
                return stand_in
        return target

    def _replace_among(self, scope: dict[str, Any], names: tuple[str, ...], depth: int) -> dict[str, Any]:
        copies = {name: self._replace(scope[name], names, depth - 1) for name in names if name in scope}
        return {name: each for name, each in copies.items() if each is not scope[name]}


def _factories(value: Any, members: Any) -> list[tuple[str, Any, Callable[[], Any]]]:
    """The fields that a factory without arguments has filled, because the JSON lacks them."""
    kind = type(value)
    if not isinstance(members, dict):
        return []
    found = []
    for name, field in (getattr(kind, "__pydantic_fields__", None) or fields_of(kind) or {}).items():
        factory = field.default_factory
        if not callable(factory) or getattr(field, "default_factory_takes_validated_data", False):
            continue
        is_set = is_model(kind) and name in value.model_fields_set
        if not is_set and json_keys(name, field)[0] not in members:
            found.append((name, field, factory))
    return found
