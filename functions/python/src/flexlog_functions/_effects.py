"""Attempts of effects, which run on the real event loop or in threads."""

import asyncio
import contextvars
import functools
import inspect
import sys
import typing
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from types import CodeType, FunctionType
from typing import Any

from ._errors import Error, Misuse, RetryAfter, stack_of, summary
from ._results import record
from ._warnings import log


@dataclass
class Attempt:
    """One attempt of an effect."""

    idempotency_key: str
    """The same in every attempt of this effect, and in no other effect. Pass it to the service that you call."""
    number: int
    """Counts from 1."""
    traceparent: str | None
    """The W3C trace context of the call, if it has one."""
    is_aborted: bool = False
    """The result is no longer wanted. An async effect is then cancelled; one in a thread can check this."""


_attempt: contextvars.ContextVar[Attempt] = contextvars.ContextVar("flexlog_functions.attempt")


def current_attempt() -> Attempt:
    """The attempt that the calling code runs in."""
    try:
        return _attempt.get()
    except LookupError:
        raise Misuse("current_attempt() is used outside an effect: call it in code that `ctx.run` runs") from None


def idempotency_key(call: str, name: str, earlier: dict[int, int], salt: int = 0) -> str:
    """The key of the call's next effect. `earlier` counts its effects by the hashes of their names."""
    digest = _fnv1a(name) ^ salt
    count = earlier.get(digest, 0)
    earlier[digest] = count + 1
    return f"{call}-{digest:08x}-{count}"


@functools.lru_cache(maxsize=1024)
def _fnv1a(name: str) -> int:
    digest = 0x811C9DC5
    for byte in name.encode():
        digest = (digest ^ byte) * 0x01000193 & 0xFFFFFFFF
    return digest


_result_hints: dict[CodeType, Any] = {}


def result_hint(code: Callable[..., Any]) -> Any:
    """The return annotation, or `Any` if there is none that can be resolved."""
    while isinstance(code, functools.partial):
        code = code.func
    if hasattr(code, "__wrapped__"):
        code = inspect.unwrap(code)
    if isinstance(code, type) or not hasattr(code, "__code__"):
        return Any
    annotation = _return_annotation(code)
    if not isinstance(annotation, str):
        return annotation
    # Closures are created anew in each run, but share their code object.
    if code.__code__ not in _result_hints:
        _result_hints[code.__code__] = _resolve(annotation, code.__globals__)
    return _result_hints[code.__code__]


def _return_annotation(code: Callable[..., Any]) -> Any:
    try:
        return getattr(code, "__annotations__", {}).get("return", Any)
    except NameError:
        # These versions evaluate all annotations when one is read.
        if sys.version_info >= (3, 14):
            import annotationlib

            return annotationlib.get_annotations(code, format=annotationlib.Format.STRING).get("return", Any)
        raise


def _resolve(annotation: str, names: dict[str, Any]) -> Any:
    # The parameters' annotations are left out: they may name classes that only type checkers import.
    holder = type("Holder", (), {"__annotations__": {"result": annotation}})
    try:
        return typing.get_type_hints(holder, names, {}, include_extras=True)["result"]
    except NameError:
        return Any


@dataclass
class Effect:
    name: str
    code: Callable[..., Any]
    arguments: tuple[Any, ...]
    hint: Any
    idempotency_key: str
    timeout: float
    context: contextvars.Context
    """That of the code that called `ctx.run`. Each attempt gets a copy."""

    async def attempt(self, attempt: Attempt, threads: Executor) -> dict[str, Any]:
        """The outcome, as fields of `attempted`. Raises if the effect has a bug that no further attempt can repair."""
        _attempt.set(attempt)
        try:
            result = await self._call(threads)
        except Misuse:
            raise
        except Error as error:
            return {"fail": str(error), "final": True, "stack": stack_of(error)}
        except RetryAfter as error:
            return {"fail": str(error), "after": error.seconds, "stack": stack_of(error)}
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            if attempt.is_aborted:
                raise
            log.warning("attempt %d of the effect %r failed", attempt.number, self.name, exc_info=error)
            return {"fail": summary(error), "stack": stack_of(error)}
        return {"done": record(result, self.hint)}

    async def _call(self, threads: Executor) -> Any:
        is_async_def = type(self.code) is FunctionType and self.code.__code__.co_flags & inspect.CO_COROUTINE
        if is_async_def or inspect.iscoroutinefunction(self.code):
            return await self.code(*self.arguments)
        in_context = contextvars.copy_context().run
        result = await asyncio.get_running_loop().run_in_executor(threads, in_context, self._call_in_thread)
        return await result if inspect.isawaitable(result) else result

    def _call_in_thread(self) -> Any:
        try:
            return self.code(*self.arguments)
        except StopIteration as error:
            # A future cannot hold this exception, and would never complete.
            raise RuntimeError("the effect raised StopIteration") from error
