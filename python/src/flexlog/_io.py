"""The only code that exists twice: how to send, receive and wait, with asyncio and without.

All else is written once, as coroutines over `Io`. Those of `BlockingIo` block and never suspend, so a coroutine over it
runs to its end in one step, without an event loop.
"""

import asyncio
import time
from collections.abc import AsyncGenerator
from typing import Any, Protocol

import httpx

# httpx looks at every waiting request whenever a connection is free, so thousands of tasks wait here instead.
_MAX_REQUESTS = 64
_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=_MAX_REQUESTS)


class Io(Protocol):
    def __init__(self, **options: Any) -> None: ...

    async def send(self, request: httpx.Request, *, stream: bool) -> httpx.Response:
        """The body is read, unless a stream is asked for and the request succeeds: that must be released."""

    def chunks(self, response: httpx.Response) -> AsyncGenerator[bytes, None]: ...

    async def release(self, response: httpx.Response) -> None: ...

    async def sleep(self, seconds: float) -> None: ...

    async def close(self) -> None: ...


class AsyncIo:
    def __init__(self, **options: Any) -> None:
        self._http = httpx.AsyncClient(limits=_LIMITS, **options)
        self._turns = asyncio.Semaphore(_MAX_REQUESTS)

    async def send(self, request: httpx.Request, *, stream: bool) -> httpx.Response:
        async with self._turns:
            response = await self._http.send(request, stream=stream)
            if not response.is_success:
                await response.aread()
            return response

    async def chunks(self, response: httpx.Response) -> AsyncGenerator[bytes, None]:
        async for chunk in response.aiter_bytes():
            yield chunk

    async def release(self, response: httpx.Response) -> None:
        await response.aclose()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        await self._http.aclose()


class BlockingIo:
    def __init__(self, **options: Any) -> None:
        self._http = httpx.Client(limits=_LIMITS, **options)

    async def send(self, request: httpx.Request, *, stream: bool) -> httpx.Response:
        response = self._http.send(request, stream=stream)
        if not response.is_success:
            response.read()
        return response

    async def chunks(self, response: httpx.Response) -> AsyncGenerator[bytes, None]:
        for chunk in response.iter_bytes():
            yield chunk

    async def release(self, response: httpx.Response) -> None:
        response.close()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def close(self) -> None:
        self._http.close()
