"""A cluster, for asyncio."""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from typing import Any, ClassVar

from ._connection import ClusterCheck, Connection, Request
from ._io import AsyncIo, Io
from ._log import AsyncLog, append_request
from ._values import Color, Data, NewRecord, Record, SeqNum, batch_to_json, color_of, numbers_of


class AsyncClient:
    """A client for asyncio, which tasks and event loops may share. Close it, or use it in `async with`."""

    _io: ClassVar[type[Io]] = AsyncIo

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        tls: ssl.SSLContext | str | os.PathLike[str] | None = None,
        timeout: float = 60,
        retry_for: float = 30,
        idempotent: bool = False,
    ) -> None:
        """Nothing is sent before the first call.

        Args:
            url: A node's HTTP address, or several: the next is used when one is unreachable. By default
                `$FLEXLOG_URL`, or that of `flexlog up`. For a proxy it may have a path prefix and `user:password@`.
            token: From `flexlog token create`. By default that in `$FLEXLOG_TOKEN_FILE`, which is read again when it
                changes, or `$FLEXLOG_TOKEN`.
            tls: For `https`: the file of the CA to trust in place of the system's, or a whole context.
            timeout: Seconds that one attempt waits for the node.
            retry_for: Seconds after which a call makes no further attempt.
            idempotent: Give a random `idempotency_key` to each append that has none.
        """
        self._connection = Connection(self._io, url, token, tls, timeout, retry_for)
        self._idempotent = idempotent

    def color(self, name: str) -> AsyncLog:
        """The log of this name. The first append creates it."""
        return AsyncLog(self._connection, name, self._idempotent)

    async def colors(self, *, stats: bool = False) -> AsyncGenerator[Color, None]:
        """All colors in the order of their names; with `stats`, also what each holds."""
        after = None
        check_cluster = ClusterCheck()
        while True:
            query = [("after", after), ("limit", 100 if stats else 1000), ("stats", "true" if stats else None)]
            page = check_cluster(await self._connection.send(Request("GET", "/v1/colors", query))).json()
            for color in page["colors"]:
                yield color_of(color)
            if (after := page["next"]) is None:
                return

    async def append_atomic(
        self,
        parts: Mapping[str, Iterable[Data | NewRecord | Record]],
        *,
        idempotency_key: str | None = None,
        traceparent: str | None = None,
    ) -> dict[str, list[SeqNum]]:
        """Appends a batch to each of several colors, by their names: every reader finds all of the records, or none.

        Each color must be on one shard. The options are as for `append`.
        """
        request = append_request("/v1/atomic", [], idempotency_key, self._idempotent, traceparent)
        batches = [{"color": name, "records": batch_to_json(records)} for name, records in parts.items()]
        request.json = {"parts": batches}
        return dict(zip(parts, map(numbers_of, (await self._connection.call(request))["parts"]), strict=True))

    async def status(self) -> dict[str, Any]:
        """The state of the cluster, as `flexlog status --json` prints it."""
        return dict(await self._connection.call(Request("GET", "/v1/status")))

    async def close(self) -> None:
        """Closes the connections. Followers end without an error, and calls in flight fail."""
        self._connection.pool.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
