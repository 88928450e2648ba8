"""Plain values of the API."""

import base64
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Any, Generic, TypeVar

T = TypeVar("T")

Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_MILLISECOND = timedelta(milliseconds=1)


def seconds_of(duration: Duration) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(seconds, int | float) or not math.isfinite(seconds):
        raise ValueError(f"invalid duration {duration!r}: expected a finite number of seconds, or a timedelta")
    return seconds


def time_of(milliseconds: int) -> datetime:
    return _EPOCH + milliseconds * _MILLISECOND


def milliseconds_of(time: datetime) -> int:
    """Rounds up, so that no sleep ends early."""
    if time.utcoffset() is None:
        raise ValueError(f"the time {time} has no time zone, so it differs between machines: give it a tzinfo")
    return max(0, -((_EPOCH - time) // _MILLISECOND))


def check_count(what: str, count: int) -> int:
    if type(count) is not int or not 0 < count < 2**32:
        raise ValueError(f"invalid {what} {count!r}: expected a whole number from 1 to {2**32 - 1}")
    return count


@dataclass(frozen=True, kw_only=True)
class Retry:
    """How often an effect is attempted, and how far apart."""

    attempts: int | None = None
    """The most attempts; None for no limit."""
    first: Duration = 0.1
    """The first pause."""
    factor: float = 2
    """Each pause is this many times as long as the one before."""
    longest: Duration = 60
    """The longest pause."""
    timeout: Duration = 600
    """How long one attempt may take."""

    def __post_init__(self) -> None:
        if self.attempts is not None:
            check_count("number of attempts", self.attempts)
        if not 1 <= self.factor < math.inf:
            raise ValueError(f"invalid factor {self.factor}: expected 1 or more")
        if min(seconds_of(self.first), seconds_of(self.longest)) < 0 or seconds_of(self.timeout) <= 0:
            raise ValueError(f"invalid {self}: pauses must not be negative, and the timeout must be positive")

    def _to_json(self) -> dict[str, float]:
        times = {"first": self.first, "longest": self.longest, "timeout": self.timeout}
        fields = {name: seconds_of(time) for name, time in times.items()} | {"factor": self.factor}
        return fields if self.attempts is None else fields | {"attempts": self.attempts}


class Limit:
    """A limit on the calls of a function, across all workers. Calls beyond it wait.

    Without `per` it holds for all calls together. With `per="key"` it holds for each key of a keyed function, and with
    a JSON pointer such as `per="/customer"` for each value at that place of the input.
    """

    def __init__(self, fields: dict[str, Any], per: str | None) -> None:
        """Use `Limit.concurrency` or `Limit.rate`."""
        if per not in (None, "key", "") and not str(per).startswith("/"):
            raise ValueError(f"invalid per={per!r}: expected 'key', or a JSON pointer such as '/{per}'")
        self._fields = fields if per is None else fields | {"per": per}

    @classmethod
    def concurrency(cls, calls: int, *, per: str | None = None) -> "Limit":
        """At most this many calls run at once."""
        return cls({"concurrency": check_count("concurrency", calls)}, per)

    @classmethod
    def rate(cls, calls: int, period: Duration = 1, *, per: str | None = None) -> "Limit":
        """At most this many calls begin in each period."""
        if seconds_of(period) <= 0:
            raise ValueError(f"invalid period {period!r}: expected a positive duration")
        return cls({"rate": check_count("rate", calls), "seconds": seconds_of(period)}, per)


@dataclass(frozen=True)
class Page(Generic[T]):
    """A part of a table, in the order of the keys' UTF-8 bytes."""

    entries: list[tuple[str, T]]
    next: str | None
    """The `after` of the next page, or None if this is the last."""


@dataclass(frozen=True)
class NewRecord:
    """A record to append, with tags."""

    data: str | bytes
    tags: Sequence[str] = ()

    def _to_json(self) -> dict[str, Any]:
        if isinstance(self.tags, str):
            raise TypeError(f"tags are a list of texts: write [{self.tags!r}]")
        if isinstance(self.data, str):
            return {"text": self.data, "tags": list(self.tags)}
        if isinstance(self.data, bytes):
            return {"base64": base64.b64encode(self.data).decode(), "tags": list(self.tags)}
        raise TypeError(f"a record is a str or bytes, not {type(self.data).__name__}: encode it, as with json.dumps")


@dataclass(frozen=True)
class Record:
    """The input of a function that consumes a color. A consumer of batches takes `list[Record]`."""

    color: str
    number: str
    """The record's sequence number, such as "1.0"."""
    tags: list[str]
    time: int | None = None
    """When it was appended, in milliseconds since 1970."""
    text: str | None = None
    """The content, if it is UTF-8 and fits as such."""
    base64: str | None = None
    """The content otherwise."""
    omitted: int | None = None
    """The size of a content that is too large for an input, and was left out."""

    @property
    def data(self) -> bytes:
        """The content, whichever way it was sent. Raises `ValueError` if it was omitted."""
        if self.omitted is not None:
            raise ValueError(
                f"record {self.number} of {self.color!r} has {self.omitted} bytes, too many for an input: "
                "check `omitted`, and read such a record from the log in an effect"
            )
        return base64.b64decode(self.base64 or "") if self.text is None else self.text.encode()


def _bytes_of(text: str | None, encoded: str | None) -> bytes | None:
    if text is not None:
        return text.encode()
    return None if encoded is None else base64.b64decode(encoded)


@dataclass(frozen=True)
class Header:
    """A header of a Kafka record."""

    name: str
    text: str | None = None
    """The value, if it is UTF-8."""
    base64: str | None = None
    """The value otherwise."""

    @property
    def data(self) -> bytes | None:
        """The value, whichever way it was sent; None if it is null."""
        return _bytes_of(self.text, self.base64)


@dataclass(frozen=True, kw_only=True)
class KafkaRecord(Record):
    """The input of a function that consumes a topic."""

    topic: str
    partition: int
    key: str | None = None
    """The key, if it is UTF-8."""
    key_base64: str | None = None
    """The key otherwise."""
    headers: list[Header] = field(default_factory=list)
    """In their order. A name may repeat."""
    tombstone: bool = False
    """The value is null, and `data` is empty."""

    @property
    def key_data(self) -> bytes | None:
        """The key, whichever way it was sent; None if it is null."""
        return _bytes_of(self.key, self.key_base64)
