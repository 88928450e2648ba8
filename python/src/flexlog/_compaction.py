"""Compaction by key."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta

from ._values import Data, Json, NewRecord, Record, SeqNum, to_number

_MILLISECOND = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Compaction:
    """The policy of a compacted color, which keeps only the last record of each key."""

    key_header: str = "key"
    tombstone_header: str = "tombstone"
    delete_retention: timedelta = timedelta(days=1)
    """How long a tombstone stays after the earlier records of its key are gone."""
    min_lag: timedelta = timedelta(0)
    """How long every record stays."""
    max_lag: timedelta | None = None
    """How long new records may wait for a compaction."""
    dirty_percent: int = 50
    """The share of new bytes at which a busy color is compacted."""

    def record(self, key: Data, value: Data | None) -> NewRecord:
        """A record that sets `key` to `value`, or a tombstone for None."""
        if value is None:
            return NewRecord(b"", headers={self.key_header: key, self.tombstone_header: None})
        return NewRecord(value, headers={self.key_header: key})

    def is_tombstone(self, record: Record) -> bool:
        """Whether a record deletes its key."""
        return not record.data and any(name == self.tombstone_header for name, _ in record.headers)


@dataclass(frozen=True, slots=True)
class TombstoneHorizon:
    """How far a color's tombstones may have been removed. It changes before each such removal."""

    below: SeqNum
    version: int

    def has_overtaken(self, before: TombstoneHorizon, start: SeqNum | str) -> bool:
        """Whether a reader may have missed a deletion. It got `before`, read from `start` on, and then got this."""
        return self != before and (to_number(start) < self.below or self.version <= before.version)


def horizon_of(labels: Mapping[str, str]) -> TombstoneHorizon:
    below, _, version = labels.get("flexlog.tombstone-horizon", "0.0@0").partition("@")
    return TombstoneHorizon(SeqNum.parse(below), int(version))


def _millis(time: timedelta) -> int:
    whole, rest = divmod(time, _MILLISECOND)
    return whole + bool(rest)


def _time(millis: int) -> timedelta:
    return _MILLISECOND * min(millis, timedelta.max // _MILLISECOND)


def policy_json(policy: Compaction) -> Json:
    return {
        "key_header": policy.key_header,
        "tombstone_header": policy.tombstone_header,
        "delete_retention_ms": _millis(policy.delete_retention),
        "min_lag_ms": _millis(policy.min_lag),
        "max_lag_ms": None if policy.max_lag is None else _millis(policy.max_lag),
        "dirty_percent": policy.dirty_percent,
    }


def policy_of(value: Json) -> Compaction:
    return Compaction(
        key_header=value["key_header"],
        tombstone_header=value["tombstone_header"],
        delete_retention=_time(value["delete_retention_ms"]),
        min_lag=_time(value["min_lag_ms"]),
        max_lag=None if value["max_lag_ms"] is None else _time(value["max_lag_ms"]),
        dirty_percent=value["dirty_percent"],
    )
