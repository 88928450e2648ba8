"""Copies of functions that take the time, and random numbers, from a call instead of the system.

Python cannot stop the clock for one thread. So a copy has other global variables, in which the clock's functions,
and the modules and classes that hold them, are replaced.
"""

import datetime
import dis
import functools
import time
import types
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from ._shapes import cached_by_identity

# A function may reach the clock through this many functions, modules and classes.
_MAX_DEPTH = 7


class CallTime:
    def __init__(self, milliseconds: int) -> None:
        self.milliseconds = milliseconds
        self.copy_of = cached_by_identity(lambda function: with_source(function, clock))
        """A copy has the values that its module's variables had when it was made, so it must not outlive a reading."""


call_time: ContextVar[CallTime | None] = ContextVar("flexlog_functions.call_time", default=None)
"""While it is set, copies see this time."""

Source = Callable[[Any], Any]
"""Gives the replacement for an object, or None."""


def seconds() -> float:
    return stopped.milliseconds / 1000 if (stopped := call_time.get()) else time.time()


def _nanoseconds() -> int:
    return stopped.milliseconds * 10**6 if (stopped := call_time.get()) else time.time_ns()


def _now(tz: datetime.tzinfo | None = None) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(seconds(), tz)


def _by_default_now(convert: Callable[[float], Any]) -> Callable[..., Any]:
    return lambda when=None, /: convert(seconds() if when is None else when)


_CLOCK: dict[Any, Callable[..., Any]] = {
    time.time: seconds,
    time.time_ns: _nanoseconds,
    time.gmtime: _by_default_now(time.gmtime),
    time.localtime: _by_default_now(time.localtime),
    time.ctime: _by_default_now(time.ctime),
    time.asctime: lambda when=None, /: time.asctime(when or time.localtime(seconds())),
    time.strftime: lambda form, when=None, /: time.strftime(form, when or time.localtime(seconds())),
    datetime.datetime.now: _now,
    datetime.datetime.today: _now,
    datetime.datetime.utcnow: lambda: _now(datetime.timezone.utc).replace(tzinfo=None),
    datetime.date.today: lambda: _now().date(),
}


def clock(target: Any) -> Any:
    return _CLOCK.get(target) if isinstance(target, types.BuiltinFunctionType) else None


class _StandIn(type):
    """The class of a stand-in for `datetime` or `date`. It makes and recognizes the instances of the original."""

    def __call__(cls, *arguments: Any, **options: Any) -> Any:
        return cls.__bases__[0](*arguments, **options)

    def __instancecheck__(cls, instance: Any) -> bool:
        return isinstance(instance, cls.__bases__[0])

    def __subclasscheck__(cls, subclass: type) -> bool:
        return issubclass(subclass, cls.__bases__[0])


@functools.cache
def _stand_in(kind: type) -> type:
    readers = {name: _CLOCK[getattr(kind, name)] for name in ("now", "today", "utcnow") if hasattr(kind, name)}
    return _StandIn(kind.__name__, (kind,), {name: staticmethod(each) for name, each in readers.items()})


@cached_by_identity
def _names_in(code: types.CodeType) -> tuple[str, ...]:
    """With those of its lambdas and comprehensions."""
    inner = (name for each in code.co_consts if isinstance(each, types.CodeType) for name in _names_in(each))
    return (*code.co_names, *inner)


@cached_by_identity
def _may_be_copied(code: types.CodeType) -> bool:
    """A copy would assign its own global variables, and `type(value) is datetime` would be false in it."""
    assigns = any(each.opname == "STORE_GLOBAL" for each in dis.get_instructions(code))
    return not assigns and not {"type", "__class__"} & set(_names_in(code))


def with_source(target: Any, source: Source, names: tuple[str, ...] = (), depth: int = _MAX_DEPTH) -> Any:
    """A copy that uses the replacements, or `target` if it needs none. `names` are the attributes in use."""
    if (replacement := source(target)) is not None:
        return replacement
    if depth == 0:
        return target
    if isinstance(target, functools.partial):
        inner = with_source(target.func, source, (), depth - 1)
        return target if inner is target.func else functools.partial(inner, *target.args, **target.keywords)
    if isinstance(target, types.MethodType | classmethod | staticmethod):
        function = with_source(target.__func__, clock, (), depth - 1)
        if function is target.__func__:
            return target
        if isinstance(target, types.MethodType):
            return types.MethodType(function, target.__self__)
        return type(target)(function)
    if isinstance(target, types.FunctionType):
        return _copy_function(target, source, depth)
    if target is datetime.datetime or target is datetime.date:
        return _stand_in(target) if any(clock(getattr(target, name, None)) for name in names) else target
    if isinstance(target, types.ModuleType):
        members = {name: getattr(target, name) for name in names if hasattr(target, name)}
        if replaced := _copies_among(members, source, names, depth):
            return types.SimpleNamespace(**members | replaced)
    return target


@cached_by_identity
def _depths_without_clock(_function: types.FunctionType) -> set[int]:
    """Those to which it was searched in vain, so that a reading does not search whole libraries again."""
    return set()


def _copy_function(function: types.FunctionType, source: Source, depth: int) -> types.FunctionType:
    code = function.__code__
    if source is clock and (depth in _depths_without_clock(function) or not _may_be_copied(code)):
        return function
    # Calls in progress depend on which factories draw random numbers, so only the clock is followed further.
    names = _names_in(code)
    replaced = _copies_among(function.__globals__, source, code.co_names, depth)
    if names != code.co_names:
        replaced = _copies_among(function.__globals__, clock, names, depth) | replaced
    cells = [_copy_cell(cell, names, depth) for cell in function.__closure__ or ()]
    if not replaced and all(new is old for new, old in zip(cells, function.__closure__ or (), strict=True)):
        _depths_without_clock(function).add(depth)
        return function
    copy = types.FunctionType(code, function.__globals__ | replaced, None, function.__defaults__, tuple(cells))
    copy.__kwdefaults__ = function.__kwdefaults__
    return copy


def _copy_cell(cell: types.CellType, names: tuple[str, ...], depth: int) -> types.CellType:
    try:
        contents = cell.cell_contents
    except ValueError:
        return cell
    copy = with_source(contents, clock, names, depth - 1)
    return cell if copy is contents else types.CellType(copy)


def _copies_among(scope: dict[str, Any], source: Source, names: tuple[str, ...], depth: int) -> dict[str, Any]:
    copies = {name: with_source(scope[name], source, names, depth - 1) for name in names if name in scope}
    return {name: each for name, each in copies.items() if each is not scope[name]}


@cached_by_identity
def reads_clock(function: Any) -> bool:
    return with_source(function, clock) is not function
