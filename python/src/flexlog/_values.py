"""Numbers, records and colors, and their JSON."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

Json = Mapping[str, Any]
Data = str | bytes | bytearray | memoryview
"""A payload. Text is stored as UTF-8."""
Tag = str | bytes
Headers = Mapping[str, Data | None] | Iterable[tuple[str, Data | None]]
"""Names and values. In a list of pairs a name may repeat."""

_NUMBER = re.compile(r"([0-9]+)\.([0-9]+)")


@dataclass(frozen=True, order=True, slots=True)
class SeqNum:
    """A record's number, `epoch.counter`. It compares as the log does: 1.9 < 1.10 < 2.0."""

    epoch: int
    counter: int

    def __post_init__(self) -> None:
        if not (0 <= self.epoch < 2**32 and 0 <= self.counter < 2**32):
            raise ValueError(f"{self} is not a log number: each part is from 0 to {2**32 - 1}")

    @classmethod
    def parse(cls, text: str) -> SeqNum:
        """The number that `str` wrote as this text."""
        parts = _NUMBER.fullmatch(text)
        if not parts:
            raise ValueError(f"{text!r} is not a log number: write it as epoch.counter, for example '3.17'")
        return cls(int(parts[1]), int(parts[2]))

    def next(self) -> SeqNum:
        """The smallest number above this one: where to continue reading. It need not name a record."""
        return SeqNum(*divmod((self.epoch << 32) + self.counter + 1, 2**32))

    def __str__(self) -> str:
        return f"{self.epoch}.{self.counter}"

    def __repr__(self) -> str:
        return f"SeqNum({self.epoch}, {self.counter})"


@dataclass(frozen=True, slots=True)
class NewRecord:
    """A record of a batch that has tags, headers or a trace context of its own."""

    data: Data
    tags: Sequence[Tag] = ()
    traceparent: str | None = None
    headers: Headers = ()


@dataclass(frozen=True, slots=True)
class Record:
    """A record of the log."""

    number: SeqNum
    data: bytes
    tags: tuple[Tag, ...]
    """Each is a `str` if it is printable text, else `bytes`."""
    time: datetime | None
    """When it was appended, if that is known."""
    traceparent: str | None
    """The W3C trace context of its append."""
    headers: tuple[tuple[str, bytes | None], ...] = ()
    """Names and values, in the order in which they were given."""

    def header(self, name: str) -> bytes | None:
        """The value of the last header with this name; None if there is none, or its value is null."""
        return dict(self.headers).get(name)

    @property
    def text(self) -> str:
        """The payload as UTF-8."""
        return self.data.decode()

    def json(self) -> Any:
        """The payload as JSON."""
        return json.loads(self.data)


@dataclass(frozen=True, slots=True)
class Stats:
    """What a color holds, without what is trimmed."""

    count: int
    bytes: int
    first: SeqNum | None
    last: SeqNum | None
    first_time: datetime | None
    last_time: datetime | None
    tail: SeqNum
    """The next number."""


@dataclass(frozen=True, slots=True)
class Color:
    """Where a color is, and how long its records are kept."""

    name: str
    owner: str
    shards: tuple[int, ...]
    max_age: timedelta | None
    max_bytes: int | None
    stats: Stats | None
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)


def to_number(number: SeqNum | str) -> SeqNum:
    if not isinstance(number, SeqNum | str):
        raise TypeError(f"a log number is a SeqNum or text such as '1.10', not {type(number).__name__}")
    return SeqNum.parse(number) if isinstance(number, str) else number


def to_bytes(data: Data) -> bytes:
    if not isinstance(data, Data):
        kind = type(data).__name__
        raise TypeError(f"payloads, tags and header values are str or bytes, not {kind}: encode it, as with json.dumps")
    return data.encode() if isinstance(data, str) else bytes(data)


def to_tags(tags: Iterable[Tag]) -> list[bytes]:
    if isinstance(tags, Data):
        raise TypeError(f"tags is a list: write [{tags!r}]")
    return [to_bytes(tag) for tag in tags]


def to_headers(headers: Headers) -> list[tuple[str, bytes | None]]:
    pairs = list(headers.items() if isinstance(headers, Mapping) else headers)
    if not all(isinstance(pair, tuple | list) and len(pair) == 2 and isinstance(pair[0], str) for pair in pairs):
        raise TypeError("headers are a dict, or a list of (name, value): each name is a str")
    return [(name, None if value is None else to_bytes(value)) for name, value in pairs]


def to_time(time: datetime) -> str:
    """A time without a zone is local, as everywhere in `datetime`."""
    return time.astimezone().isoformat()


def batch_to_json(records: Iterable[Data | NewRecord | Record], headers: Headers = ()) -> list[Json]:
    """Each record gets `headers` after its own."""
    shared = to_headers(headers)

    def encoded(data: bytes) -> Json:
        return {"base64": base64.b64encode(data).decode()}

    def one(record: Data | NewRecord | Record) -> Json:
        if not isinstance(record, NewRecord | Record):
            record = NewRecord(record)
        more: dict[str, object] = {"traceparent": record.traceparent} if record.traceparent else {}
        if isinstance(record, Record) and record.time:
            more["time"] = to_time(record.time)
        pairs = to_headers(record.headers) + shared
        more["headers"] = [{"name": name, "value": None if it is None else encoded(it)} for name, it in pairs]
        return {"data": encoded(to_bytes(record.data)), "tags": [encoded(tag) for tag in to_tags(record.tags)], **more}

    if isinstance(records, Data):
        raise TypeError("a batch is a list of records: use append for one")
    return [one(record) for record in records]


def number_of(text: str | None) -> SeqNum | None:
    return None if text is None else SeqNum.parse(text)


def numbers_of(batch: Json) -> list[SeqNum]:
    first = SeqNum.parse(batch["first"])
    return [SeqNum(first.epoch, first.counter + index) for index in range(batch["count"])]


def _time_of(text: str | None) -> datetime | None:
    if text is None:
        return None
    # Before Python 3.11, fromisoformat takes neither `Z` nor a fraction of just any length.
    seconds, _, fraction = text.removesuffix("Z").partition(".")
    return datetime.fromisoformat(f"{seconds}.{fraction:0<6.6}+00:00")


def _bytes_of(value: str | Json) -> str | bytes:
    return value if isinstance(value, str) else base64.b64decode(value["base64"])


def _header_of(header: Json) -> tuple[str, bytes | None]:
    return header["name"], None if header["value"] is None else to_bytes(_bytes_of(header["value"]))


def record_of(value: Json) -> Record:
    return Record(
        number=SeqNum.parse(value["number"]),
        data=to_bytes(_bytes_of(value["data"])),
        tags=tuple(_bytes_of(tag) for tag in value["tags"]),
        time=_time_of(value["time"]),
        traceparent=value.get("traceparent"),
        headers=tuple(map(_header_of, value.get("headers", ()))),
    )


def stats_of(value: Json) -> Stats:
    return Stats(
        count=value["count"],
        bytes=value["bytes"],
        first=number_of(value["first"]),
        last=number_of(value["last"]),
        first_time=_time_of(value["first_time"]),
        last_time=_time_of(value["last_time"]),
        tail=SeqNum.parse(value["tail"]),
    )


def color_of(value: Json) -> Color:
    return Color(
        name=value["name"],
        owner=value["owner"],
        shards=tuple(value["shards"]),
        max_age=None if value["max_age_secs"] is None else timedelta(seconds=value["max_age_secs"]),
        max_bytes=value["max_bytes"],
        stats=stats_of(value["stats"]) if value.get("stats") else None,
        labels=value.get("labels", {}),
    )
