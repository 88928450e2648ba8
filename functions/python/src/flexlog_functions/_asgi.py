"""Serves the handler protocol through ASGI."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from typing import Any

from ._drain import drain_of_loop
from ._request import CONTENT_TYPE, Rejection
from ._session import Session

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Open = Callable[[str, Mapping[str, str]], Session]
"""Admits a request by its method and its headers, or raises `Rejection`."""

# The second header asks nginx not to buffer the response.
_HEADERS = [(b"content-type", CONTENT_TYPE.encode()), (b"x-accel-buffering", b"no")]


async def serve(open_session: Open, scope: Message, receive: Receive, send: Send) -> None:
    if scope["type"] == "lifespan":
        for stage in "startup", "shutdown":
            await receive()
            await send({"type": f"lifespan.{stage}.complete"})
    elif scope["type"] == "websocket":
        await send({"type": "websocket.close"})
    else:
        await _serve_http(open_session, scope, receive, send)


async def _serve_http(open_session: Open, scope: Message, receive: Receive, send: Send) -> None:
    headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
    drain = drain_of_loop()
    try:
        session = open_session(scope["method"], headers)
        if "content-length" in headers:
            receive = await _read_ahead(receive)
        if drain.has_begun:
            session.close()
            raise Rejection(503, "the handler is shutting down: send the request again")
    except Rejection as rejection:
        encoded = [(name.encode(), value.encode()) for name, value in rejection.headers.items()]
        await send({"type": "http.response.start", "status": rejection.status, "headers": encoded})
        await send({"type": "http.response.body", "body": rejection.body.encode()})
        return
    # A task of its own, because the worker may send its whole body before it reads the response.
    reader = asyncio.create_task(_read(session, receive))
    drain.sessions.add(session)
    try:
        await send({"type": "http.response.start", "status": 200, "headers": _HEADERS})
        has_more = True
        while has_more:
            body = await session.next_output()
            has_more = not session.is_finished
            await send({"type": "http.response.body", "body": body, "more_body": has_more})
        await session.finish_attempts()
    finally:
        drain.sessions.remove(session)
        session.close()
        if not reader.cancel():
            reader.result()


async def _read_ahead(receive: Receive) -> Receive:
    """Reads the whole body, because nginx stops forwarding a request once the response has begun."""
    messages = deque([await receive()])
    while messages[-1].get("more_body", False):
        messages.append(await receive())

    async def receive_again() -> Message:
        return messages.popleft() if messages else await receive()

    return receive_again


async def _read(session: Session, receive: Receive) -> None:
    try:
        while (message := await receive())["type"] == "http.request":
            session.feed(message.get("body", b""), is_last=not message.get("more_body", False))
            await session.wait_for_space()
    finally:
        session.on_disconnect()
