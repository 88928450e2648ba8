"""A client of FlexLog, a shared log, over its HTTP API.

Begin with `Client`, or with `AsyncClient` for asyncio: `Client().color("orders").append("tea")`.
"""

from ._blocking import Client, Log
from ._client import AsyncClient
from ._compaction import Compaction, TombstoneHorizon
from ._errors import (
    ConditionFailed,
    Denied,
    Error,
    Full,
    InvalidRequest,
    NoSuchColor,
    NoSuchRecord,
    OutcomeUnknown,
    OverLimit,
    Trimmed,
    Unauthenticated,
    Unavailable,
)
from ._log import AsyncLog
from ._values import Color, NewRecord, Record, SeqNum, Stats

__all__ = [
    "AsyncClient",
    "AsyncLog",
    "Client",
    "Color",
    "Compaction",
    "ConditionFailed",
    "Denied",
    "Error",
    "Full",
    "InvalidRequest",
    "Log",
    "NewRecord",
    "NoSuchColor",
    "NoSuchRecord",
    "OutcomeUnknown",
    "OverLimit",
    "Record",
    "SeqNum",
    "Stats",
    "TombstoneHorizon",
    "Trimmed",
    "Unauthenticated",
    "Unavailable",
]
