"""An application: a set of functions, and the ways to serve them."""

import functools
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol, overload

from . import _asgi, _lambda
from ._context import Context
from ._names import Function, In, Keyed, Out
from ._registry import Code, Registry
from ._request import KEY_VARIABLE, admit
from ._session import Session
from ._values import Limit, check_count


class _FunctionDecorator(Protocol):
    @overload
    def __call__(self, code: Callable[[Context, In], Awaitable[Out]], /) -> Function[In, Out]: ...
    @overload
    def __call__(self, code: Callable[[Context], Awaitable[Out]], /) -> Function[None, Out]: ...


class _KeyedDecorator(Protocol):
    @overload
    def __call__(self, code: Callable[[Context, In], Awaitable[Out]], /) -> Keyed[In, Out]: ...
    @overload
    def __call__(self, code: Callable[[Context], Awaitable[Out]], /) -> Keyed[None, Out]: ...


class App:
    """Holds functions. It is an ASGI application, and `lambda_handler` serves it in AWS Lambda."""

    def __init__(
        self,
        *,
        version: int | None = None,
        signing_keys: str | Sequence[str] | None = None,
        allow_unsigned: bool = False,
        streaming: bool = True,
        threads: int = 64,
    ) -> None:
        """
        Args:
            version: The version of these functions. By default the worker numbers each deployment.
            signing_keys: The keys that a worker may sign with, as a list or separated by commas. By default those in
                `FLEXLOG_SIGNING_KEY`. Without a key all requests are refused.
            allow_unsigned: Runs the requests of anyone who can reach the handler, without checking signatures.
            streaming: False makes the worker send whole requests, for a server that cannot reply while it receives.
            threads: The most effects that are not async and run at once.
        """
        if signing_keys is None:
            signing_keys = os.environ.get(KEY_VARIABLE, "")
        keys = signing_keys.split(",") if isinstance(signing_keys, str) else signing_keys
        self._keys = [key.strip().encode() for key in keys if key.strip()]
        self._allow_unsigned = allow_unsigned
        self._streaming = streaming
        if version is not None:
            check_count("version", version)
        self._registry = Registry(version, check_count("number of threads", threads))

    def function(self, name: str | None = None, *, limits: Sequence[Limit] = ()) -> _FunctionDecorator:
        """Declares `async def f(ctx, input)` as a function. The name is by default that of the `def`."""
        return self._decorator(Function, name, limits)

    def keyed(self, name: str | None = None, *, limits: Sequence[Limit] = ()) -> _KeyedDecorator:
        """Declares a keyed function. For each key, the calls of all functions named `account.…` run one at a time."""
        return self._decorator(Keyed, name, limits)

    def _decorator(self, kind: Callable[[str], Any], name: str | None, limits: Sequence[Limit]) -> Callable[..., Any]:
        if callable(name):
            raise TypeError("the decorator lacks its parentheses: write `@app.function()` or `@app.keyed()`")

        def declare(code: Code) -> Any:
            handle = kind(code.__name__ if name is None else name)
            self._registry.add(handle, code, limits)
            return handle

        return declare

    def _open(self, is_streaming: bool, method: str, headers: Mapping[str, str]) -> Session:
        lines = admit(method, headers, self._keys, self._allow_unsigned)
        return Session(self._registry, lines, is_streaming)

    async def __call__(self, scope: _asgi.Message, receive: _asgi.Receive, send: _asgi.Send) -> None:
        await _asgi.serve(functools.partial(self._open, self._streaming), scope, receive, send)

    def lambda_handler(self, event: Mapping[str, Any], context: object = None) -> dict[str, Any]:
        """The handler of an AWS Lambda behind a Function URL or API Gateway."""
        return _lambda.serve(functools.partial(self._open, False), event)
