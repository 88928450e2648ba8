"""One color, for asyncio."""

import copy
import json
import math
import re
import uuid
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from datetime import datetime, timedelta
from types import EllipsisType
from urllib.parse import quote

from . import _values as values
from ._compaction import Compaction, TombstoneHorizon, horizon_of, policy_json, policy_of
from ._connection import ClusterCheck, Connection, Request, backoff, logger
from ._errors import Error, InvalidRequest, error, error_of
from ._events import Event, Parser
from ._pool import ClosedError
from ._read_end import ReadEnd
from ._values import Color, Data, Headers, Json, NewRecord, Record, SeqNum, Stats, Tag

try:
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    _propagator: TraceContextTextMapPropagator | None = TraceContextTextMapPropagator()
except ImportError:
    _propagator = None

LastNumbers = Mapping[str, SeqNum | str | None] | Mapping[bytes, SeqNum | str | None]

_PAGE = 1000
# The usual answer to an append, which is cheaper to match than to parse as JSON.
_APPENDED = re.compile(rb'\{"number":"([0-9]+)\.([0-9]+)"\}\n')


class AsyncLog:
    """A color: a totally ordered log. `AsyncClient.color` returns one."""

    def __init__(self, connection: Connection, name: str, idempotent: bool) -> None:
        if not name:
            raise ValueError("the name of a color is empty: give it one")
        self.name = name
        self._connection = connection
        self._idempotent = idempotent
        # URLs cannot hold these two names as they are.
        self._path = "/v1/colors/" + quote(f"{name} " if name in (".", "..") else name, safe="")
        # The parameters of each request for records or the tail.
        self._isolation: dict[str, str] = {}

    def uncommitted(self) -> "AsyncLog":
        """This color, for also reading the records of open Kafka transactions, which may yet be aborted.

        Otherwise it ends before the oldest of them, for `read`, `last`, `tail`, `records` and `follow`.
        """
        log = copy.copy(self)
        log._isolation = {"uncommitted": "true"}
        return log

    def committed(self) -> "AsyncLog":
        """This color, for reading only what Kafka's transactions have committed, which is the default."""
        log = copy.copy(self)
        log._isolation = {"committed": "true"}
        return log

    async def append(
        self,
        data: Data,
        *,
        tags: Iterable[Tag] = (),
        headers: Headers = (),
        if_last: LastNumbers | None = None,
        if_tail: SeqNum | str | None = None,
        idempotency_key: str | None = None,
        traceparent: str | None = None,
    ) -> SeqNum:
        """Appends a record, and returns its number once it is on all replicas.

        Args:
            data: Up to 1 MiB, together with the headers.
            tags: The sub-streams that it belongs to, up to 64.
            headers: Names and values beside the payload: a dict, or pairs. A value may be None.
            if_last: Only if each of these tags has this last number; None for a tag without a record.
            if_tail: Only if the record gets this number.
            idempotency_key: An append with a key that the color has seen appends nothing and returns the first number.
                With one, the client retries where an answer is lost.
            traceparent: A W3C trace context to keep with it. By default OpenTelemetry's current one, if there is any.

        Raises:
            ConditionFailed: Nothing was appended.
            OutcomeUnknown: The record may be in the log. After any other `Error` it is not.
        """
        if headers and (pairs := values.to_headers(headers)):
            # A query can hold neither null nor large values.
            request = self._append("batch", tags, if_last, if_tail, idempotency_key, traceparent)
            request.json = {"records": values.batch_to_json([NewRecord(data)], pairs)}
            return SeqNum.parse((await self._connection.call(request))["first"])
        request = self._append("records", tags, if_last, if_tail, idempotency_key, traceparent)
        request.content = values.to_bytes(data)
        answer = await self._connection.send(request)
        if usual := _APPENDED.fullmatch(answer.response.body):
            return SeqNum(int(usual[1]), int(usual[2]))
        return SeqNum.parse(answer.json()["number"])

    async def append_batch(
        self,
        records: Iterable[Data | NewRecord | Record],
        *,
        tags: Iterable[Tag] = (),
        headers: Headers = (),
        if_last: LastNumbers | None = None,
        if_tail: SeqNum | str | None = None,
        idempotency_key: str | None = None,
        traceparent: str | None = None,
    ) -> list[SeqNum]:
        """Appends up to 4096 records, of 4 MiB together, with consecutive numbers: all of them, or none.

        `tags` and `headers` are added to each record's own. A `Record` keeps its time. All else is as for `append`.
        """
        batch = values.batch_to_json(records, headers)
        if not batch:
            return []
        request = self._append("batch", tags, if_last, if_tail, idempotency_key, traceparent)
        request.json = {"records": batch}
        return values.numbers_of(await self._connection.call(request))

    def _append(
        self,
        route: str,
        tags: Iterable[Tag],
        if_last: LastNumbers | None,
        if_tail: SeqNum | str | None,
        key: str | None,
        traceparent: str | None,
    ) -> Request:
        # Arrays are iterable too, but cannot be compared with a tuple or tested for truth.
        is_untagged = isinstance(tags, tuple) and not tags
        query: list[tuple[str, object]] = [] if is_untagged else [("tag", tag) for tag in values.to_tags(tags)]
        if if_tail is not None:
            query.append(("if_tail", _number(if_tail)))
        for tag, last in (if_last or {}).items():
            name = values.to_bytes(tag)
            query.append(("if_none", name) if last is None else ("if_last", name + f"={_number(last)}".encode()))
        return append_request(f"{self._path}/{route}", query, key, self._idempotent, traceparent)

    async def read(self, number: SeqNum | str) -> Record:
        """The record with this number. Raises `NoSuchRecord` or `Trimmed` if there is none."""
        return values.record_of(await self._read(f"/records/{values.to_number(number)}", format="json"))

    async def last(self, *, tag: Tag | None = None) -> Record | None:
        """The last record of the color, or of a tag."""
        page = await self._read("/records", last=1, tag=tag)
        return values.record_of(page["records"][0]) if page["records"] else None

    async def tail(self) -> SeqNum:
        """The color's next number: above that of every append that has returned."""
        return SeqNum.parse((await self._read("/tail"))["tail"])

    async def records(
        self,
        start: SeqNum | str | datetime | None = None,
        *,
        upto: SeqNum | str | None = None,
        tag: Tag | None = None,
        skip_trimmed: bool = False,
    ) -> AsyncGenerator[Record, None]:
        """The records that are there when the iteration begins, in order.

        If compaction removes some meanwhile, it continues to their replacements, or raises `Error`.

        Args:
            start: The first number, or a time; by default the first record that is left. A time stands for the
                first record of that time or later.
            upto: The last number.
            tag: Only the records with this tag.
            skip_trimmed: Skip records that were trimmed before they were read, instead of raising `Trimmed`.
        """
        begin, end = _begin(start), None
        previous = color = None
        check_cluster = ClusterCheck()
        while True:
            query = [*begin.items(), ("to", _number(upto)), ("tag", tag), ("limit", _PAGE), *self._isolation.items()]
            page = check_cluster(await self._connection.send(Request("GET", f"{self._path}/records", query))).json()
            if page["trimmed"] and not skip_trimmed:
                self._check_nothing_missed(begin.get("from"), page["trimmed"])
            if page["more"] and end is None:
                tail = await self.tail()
                # Replicas of the first release have no stats.
                with suppress(InvalidRequest):
                    color = await self._get("")
                end = ReadEnd(tail, color, None if upto is None else values.to_number(upto))
                if color and "compaction" in color:
                    # The page must not be older than the stats.
                    continue
            records = [values.record_of(record) for record in page["records"]]
            if previous and color and not (records and records[0].number == previous.next()):
                await self._check_not_replaced(color["id"], previous)
            for record in records:
                if end:
                    while record.number >= end.number:
                        if not (color and end.has_gap() and end.advance(await self._get(""))):
                            return
                    end.on_record(record.number)
                previous = record.number
                yield record
            if not page["more"]:
                # Without `upto`, the last page has reached the current tail.
                may_lack_keys = upto is not None and color and end and end.has_gap()
                if not (may_lack_keys and end and end.advance(await self._get(""))):
                    return
            begin = {"from": page["next"]}

    async def _check_not_replaced(self, color_id: str, previous: SeqNum) -> None:
        """Raises if the gap after the record `previous` hides deleted records."""
        page = await self._get("/records", **_begin(previous), to=previous, limit=1)
        # Neither sign is enough: a trim of its tag also removes the record, and a move also changes the id.
        if not (page["records"] or page["trimmed"]) and (await self._get(""))["id"] != color_id:
            detail = f"{self.name!r} was deleted and created again while it was read"
            raise error("no_such_color", detail, "Read the new color from its start")

    async def follow(
        self,
        start: SeqNum | str | datetime | None = None,
        *,
        last: int | None = None,
        tag: Tag | None = None,
        skip_trimmed: bool = False,
        wait: bool = False,
    ) -> AsyncGenerator[Record, None]:
        """Like `records`, and then each new record as it arrives, until the client is closed.

        Once it has reached a node it survives any outage, and resumes after its last record: none is missed or
        repeated. The logger "flexlog" warns meanwhile.

        Args:
            last: In place of `start`: begin with this many of the latest records, up to 1000. With 0, only new ones.
            wait: If the color does not exist yet, wait for it instead of raising `NoSuchColor`.
        """
        if last is not None and start is not None:
            raise ValueError("both start and last say where to begin: give one of them")
        begin = _begin("0.0" if start is None and last is None else start)
        query = [*begin.items(), ("last", last), ("tag", tag), ("wait", "true" if wait else None)]
        query += self._isolation.items()
        request = Request("GET", f"{self._path}/follow", query, is_stream=True)
        wanted = None if start is None else begin.get("from")
        async with aclosing(self._events(request)) as events:
            async for event in events:
                if event.name == "message" and event.data:
                    record = values.record_of(json.loads(event.data))
                    wanted = str(record.number.next())
                    yield record
                elif event.name == "caught-up":
                    wanted = json.loads(event.data)["next"]
                elif event.name == "trimmed" and not skip_trimmed:
                    self._check_nothing_missed(wanted, json.loads(event.data)["trimmed"])
                elif event.id and not event.data and wanted is not None:
                    # Progress past records with other tags: trimming those loses nothing.
                    wanted = str(max(SeqNum.parse(wanted), SeqNum.parse(event.id).next()))

    async def _events(self, request: Request) -> AsyncGenerator[Event, None]:
        """The events of successive streams, each of which resumes where the previous one ended."""
        connection = self._connection
        connection.pool.check_open()
        retries = 0
        answer = None
        check_cluster = ClusterCheck()
        while True:
            retry_after = 0
            try:
                answer = await connection.send(request)
                parser = Parser()
                try:
                    check_cluster(answer)
                    while chunk := await answer.response.read():
                        for event in parser.feed(chunk):
                            connection.pool.check_open()
                            if event.name == "problem":
                                raise error_of(json.loads(event.data))
                            if event.id:
                                request.headers = {"Last-Event-ID": event.id}
                            if event.data:
                                retries = 0
                            yield event
                finally:
                    connection.pool.release(answer.response.stream, reuse=False)
                reason = "the node ended the stream"
            except ClosedError:
                return
            except OSError as cause:
                reason = str(cause) or type(cause).__name__
            except Error as failure:
                if answer and connection.has_newer_token(failure, answer.token):
                    # Each token gets one chance.
                    answer.token = connection.token.current()
                    continue
                if not connection.io.is_closed and not (answer and failure.retryable):
                    raise
                reason = failure.detail
                retry_after = failure.problem.get("retry_after", 0)
            if connection.io.is_closed:
                return
            logger.warning("following %r was interrupted, and resumes when a node answers: %s", self.name, reason)
            await connection.io.sleep(backoff(retries) + retry_after)
            retries += 1

    def _check_nothing_missed(self, wanted: str | None, point: str) -> None:
        if wanted is not None and SeqNum.parse(wanted) <= SeqNum.parse(point):
            detail = f"{self.name!r} was trimmed up to {point} before it was read from {wanted}"
            step = f"Continue from {SeqNum.parse(point).next()}, or pass skip_trimmed=True"
            raise error("trimmed", detail, step, trimmed=point)

    async def trim(self, upto: SeqNum | str, *, tag: Tag | None = None) -> None:
        """Removes the records up to and including this number; with `tag`, under that tag only."""
        query = [("upto", values.to_number(upto)), ("tag", tag)]
        await self._connection.call(Request("POST", f"{self._path}/trim", query))

    async def info(self) -> Color:
        """Where the color is, how long its records are kept, and its stats."""
        return values.color_of(await self._get(""))

    async def stats(self) -> Stats:
        """How many records and bytes it holds, and which are the first and the last."""
        return values.stats_of((await self._get(""))["stats"])

    async def create(
        self,
        *,
        owner: str | None = None,
        width: int | None = None,
        max_age: timedelta | None = None,
        max_bytes: int | None = None,
        labels: Mapping[str, str] | None = None,
        compaction: Compaction | None = None,
    ) -> Color:
        """Creates the color, unless it exists as asked. `width` is its number of shards.

        With any option, an omitted bound or compaction means none. Without options, any existing color will do.
        """
        spec = {"owner": owner, "width": width, "max_age_secs": _seconds(max_age), "max_bytes": max_bytes}
        given: dict[str, object] = {name: value for name, value in spec.items() if value is not None}
        if compaction is not None:
            given["compaction"] = policy_json(compaction)
        body = {**given, "labels": dict(labels)} if labels else given
        return values.color_of(await self._connection.call(Request("PUT", self._path, json=body or None)))

    async def set_retention(
        self, *, max_age: timedelta | EllipsisType | None = ..., max_bytes: int | EllipsisType | None = ...
    ) -> Color:
        """Changes how long records are kept. None removes a bound, and one that is not given stays."""
        bounds = {"max_age_secs": ... if max_age is ... else _seconds(max_age), "max_bytes": max_bytes}
        given = {name: value for name, value in bounds.items() if value is not ...}
        return values.color_of(await self._connection.call(Request("PATCH", self._path, json=given)))

    async def compaction(self) -> Compaction | None:
        """The color's compaction policy, if it has one."""
        policy = (await self._get("")).get("compaction")
        return None if policy is None else policy_of(policy)

    async def set_compaction(self, policy: Compaction | None) -> None:
        """Starts or changes the color's compaction, or ends it for None. It also applies to existing records."""
        body = {"compaction": None if policy is None else policy_json(policy)}
        await self._connection.call(Request("PATCH", self._path, json=body))

    async def tombstone_horizon(self) -> TombstoneHorizon:
        """How far tombstones may have been removed. A reader gets it before and after reading."""
        return horizon_of(await self.labels())

    async def labels(self) -> dict[str, str]:
        """The color's labels."""
        return dict((await self._get("")).get("labels", {}))

    async def replace_labels(self, expected: Mapping[str, str], labels: Mapping[str, str]) -> None:
        """Replaces the color's labels if they equal `expected`: a compare-and-set.

        Raises:
            ConditionFailed: Nothing was changed. Its `labels` are the current ones.
        """
        body = {"expected": dict(expected), "labels": dict(labels)}
        # A second attempt would fail because of the first.
        await self._connection.call(Request("POST", f"{self._path}/labels", json=body, is_idempotent=False))

    async def delete(self) -> None:
        """Deletes the color and its records."""
        # A second attempt could delete a new color of this name.
        await self._connection.call(Request("DELETE", self._path, is_idempotent=False))

    async def _read(self, route: str, **query: object) -> Json:
        return await self._get(route, **query, **self._isolation)

    async def _get(self, route: str, **query: object) -> Json:
        return await self._connection.call(Request("GET", self._path + route, list(query.items())))


def append_request(
    path: str, query: Sequence[tuple[str, object]], key: str | None, idempotent: bool, traceparent: str | None
) -> Request:
    headers = _trace_headers(traceparent)
    if key is None and idempotent:
        key = uuid.uuid4().hex
    if key is not None:
        headers["Idempotency-Key"] = _header("idempotency_key", key)
    return Request("POST", path, query, headers, is_idempotent=key is not None)


def _trace_headers(traceparent: str | None) -> dict[str, str]:
    headers: dict[str, str] = {}
    if traceparent:
        headers["traceparent"] = _header("traceparent", traceparent)
    elif _propagator:
        _propagator.inject(headers)
    return headers


def _header(name: str, value: str) -> str:
    if not (value and value.isascii() and value.isprintable() and value == value.strip()):
        raise ValueError(f"{name} is {value!r}: it must be printable ASCII, without spaces at its ends")
    return value


def _number(number: SeqNum | str | None) -> str | None:
    return None if number is None else str(values.to_number(number))


def _begin(start: SeqNum | str | datetime | None) -> dict[str, str]:
    if isinstance(start, datetime):
        return {"since": values.to_time(start)}
    return {} if start is None else {"from": str(values.to_number(start))}


def _seconds(age: timedelta | None) -> int | None:
    return None if age is None else math.ceil(age.total_seconds())
