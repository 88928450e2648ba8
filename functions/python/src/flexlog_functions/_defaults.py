"""Reads JSON so that every replay gets the same value, although classes generate defaults.

Recording the generated values would take an operation, which the journals of calls in progress lack. So a
`default_factory` runs with the call's clock and random numbers, and a validator with its clock. A value that still
differs between two readings causes a warning.
"""

import contextlib
import os
import random
import types
import uuid
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from ._clock import depends_on_clock, stopped_at
from ._json import from_json
from ._pydantic import Factory, run_factory
from ._shapes import factories_of, find_change, has_factories, is_model, json_keys, parts_of, parts_with_json
from ._sources import CallTime, call_time, clock, reads_clock, with_source
from ._warnings import Warn

# Calls in progress depend on how far a factory is searched for random numbers.
_MAX_RANDOM_DEPTH = 5

Digest = Callable[[str], bytes]


class _Field(NamedTuple):
    """One that a factory has filled."""

    owner: Any
    name: str
    factory: Factory
    path: tuple[int, ...]
    """The indexes that lead to it. Fields are validated in this order."""


class _Random(random.SystemRandom):
    """Follows from a secret digest, so it is as hard to guess as the system's."""

    def __init__(self, digest: Digest) -> None:
        super().__init__()
        self._digest = digest
        self.draws = 0

    def randbytes(self, n: int) -> bytes:
        self.draws += 1
        return b"".join(self._digest(f"random {self.draws} {block}") for block in range(0, n, 32))[:n]

    def getrandbits(self, k: int) -> int:
        return int.from_bytes(self.randbytes((k + 7) // 8), "big") >> (-k % 8)

    def random(self) -> float:
        return self.getrandbits(53) / 2**53


class Defaults:
    """The generated defaults of one run. Without a `digest`, which needs the worker's seed, only times repeat."""

    def __init__(self, digest: Digest | None, warn: Warn) -> None:
        self._digest = digest or (lambda _: os.urandom(32))
        self._warn = warn
        self._random = _Random(self._digest)
        self._now = 0
        self._uuids = 0
        self._is_numbering = False
        self._copies: dict[int, tuple[Factory, Factory]] = {}

    def read(self, encoded: Any, hint: Any, subject: str, now: int) -> Any:
        self._now = now
        before = self._uuids, self._random.draws
        value = self._read(encoded, hint, subject)
        after = self._uuids, self._random.draws
        # Validators and comparisons can raise anything.
        with contextlib.suppress(Exception):
            if value is encoded or (type(value) in (dict, list) and value == encoded):
                return value
            self._uuids, self._random.draws = before
            if change := find_change(value, self._read(encoded, hint, subject)):
                self._warn(
                    f"{change} reads as another value each time, so it changes in a replay: have "
                    "the sender supply it, or generate it in the function, with `ctx.uuid` or `ctx.run`"
                )
        self._uuids, self._random.draws = after
        return value

    def _read(self, encoded: Any, hint: Any, subject: str) -> Any:
        if depends_on_clock(hint):
            drawn = self._uuids, self._random.draws
            # A time that must be in the past may be later than the call's.
            with contextlib.suppress(Exception), stopped_at(self._now, hint):
                return self._read_with_defaults(encoded, hint, subject)
            self._uuids, self._random.draws = drawn
        return self._read_with_defaults(encoded, hint, subject)

    def _read_with_defaults(self, encoded: Any, hint: Any, subject: str) -> Any:
        """Calls in progress depend on the order of the UUIDs: that of `_defaulted_fields`, not that of validation."""
        if not has_factories(hint):
            return from_json(encoded, hint, subject)
        # A first reading shows which fields are missing, and which call of a factory has filled each.
        value, made = self._read_with({}, encoded, hint, subject)
        fields = list(self._defaulted_fields(value, encoded, ()))
        uuids = self._uuids
        by_call, by_field = {}, {}
        for index, (field, call) in enumerate(zip(fields, _find_calls(fields, made), strict=True)):
            default = self._generate(field.factory, is_numbering=True)
            if call is not None:
                by_call[call] = default
            elif is_model(type(field.owner)) or not field.owner.__dataclass_fields__[field.name].init:
                # The class has run the factory itself, as in an `__init__` of its own.
                by_field[index] = default

        # Validators must see the final values.
        if by_call and self._uuids != uuids:
            value, _ = self._read_with(by_call, encoded, hint, subject)
            fields = list(self._defaulted_fields(value, encoded, ())) if by_field else []
        for index, default in by_field.items():
            object.__setattr__(fields[index].owner, fields[index].name, default)
        return value

    def _defaulted_fields(self, owner: Any, encoded: Any, path: tuple[int, ...]) -> Iterator[_Field]:
        """An owner's fields precede those of its members."""
        kind = type(owner)
        indexes = {name: index for index, name in enumerate(parts_of(owner) or ())}
        for name, field in factories_of(kind).items() if isinstance(encoded, dict) else ():
            factory, place = field.default_factory, (*path, indexes.get(name, 0))
            if json_keys(name, field)[0] in encoded or (is_model(kind) and name in owner.model_fields_set):
                continue
            if isinstance(factory, type):
                yield from self._defaulted_fields(getattr(owner, name), {}, place)
            elif self._repeatable(factory) is not factory:
                yield _Field(owner, name, factory, place)
        for name, part, member in parts_with_json(owner, encoded):
            if isinstance(member, dict | list):
                yield from self._defaulted_fields(part, member, (*path, indexes[name]))

    def _read_with(self, given: dict[int, Any], encoded: Any, hint: Any, subject: str) -> tuple[Any, list[Any]]:
        """The value, and each call's factory and result. `given` has the results of some calls."""
        made: list[tuple[Factory, Any]] = []

        def run(factory: Factory) -> Any:
            if isinstance(factory, type) and has_factories(factory):
                with contextlib.suppress(TypeError, NameError):
                    return from_json({}, factory, subject)
            made.append((factory, given[len(made)] if len(made) in given else self._generate(factory)))
            return made[-1][1]

        token = run_factory.set(run)
        try:
            return from_json(encoded, hint, subject), made
        finally:
            run_factory.reset(token)

    def _generate(self, factory: Factory, is_numbering: bool = False) -> Any:
        self._is_numbering = is_numbering
        repeatable = self._repeatable(factory)
        if repeatable is not factory:
            with contextlib.ExitStack() as restore:
                restore.callback(call_time.reset, call_time.set(CallTime(self._now)))
                # The stand-in for a module or a class cannot do all that the original does.
                with contextlib.suppress(AttributeError, TypeError):
                    return repeatable()
        return factory()

    def _repeatable(self, factory: Factory) -> Factory:
        if id(factory) not in self._copies:
            copy = with_source(factory, self._replacement, depth=_MAX_RANDOM_DEPTH)
            if copy is factory and reads_clock(factory):
                copy = with_source(factory, clock)
            self._copies[id(factory)] = factory, copy
            if copy is not factory:
                # The copy has its own global variables, but a counter among them must advance for the next call.
                factory()
        return self._copies[id(factory)][1]

    def _uuid4(self) -> uuid.UUID:
        if not self._is_numbering:
            return uuid.UUID(bytes=self._random.randbytes(16), version=4)
        self._uuids += 1
        return uuid.UUID(bytes=self._digest(str(self._uuids))[:16], version=4)

    def _replacement(self, target: Any) -> Any:
        if target is uuid.uuid4:
            return self._uuid4
        if target is os.urandom:
            return self._random.randbytes
        if type(target) is random.SystemRandom:
            return self._random
        if isinstance(target, types.MethodType | types.BuiltinMethodType) and _is_system_random(target.__self__):
            return getattr(self._random, target.__name__)
        return clock(target)


def _is_system_random(source: object) -> bool:
    """Whether it is behind the functions of `secrets` or `random`."""
    return type(source) is random.SystemRandom or source is getattr(random.random, "__self__", random)


def _find_calls(fields: list[_Field], made: list[tuple[Factory, Any]]) -> list[int | None]:
    """For each field, the index of the call that has filled it."""
    by_result = {(id(factory), id(default)): call for call, (factory, default) in enumerate(made)}
    calls = [by_result.get((id(each.factory), id(getattr(each.owner, each.name)))) for each in fields]
    # Validators have replaced the results of the others.
    others: defaultdict[int, deque[int]] = defaultdict(deque)
    for call in sorted(set(range(len(made))).difference(calls)):
        others[id(made[call][0])].append(call)
    for index in sorted(range(len(fields)), key=lambda index: fields[index].path):
        if calls[index] is None and (queue := others[id(fields[index].factory)]):
            calls[index] = queue.popleft()
    return calls
