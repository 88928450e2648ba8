"""The limits of a real worker (docs/reference/limits.md)."""

import base64
from typing import Any

from .._json import dumps
from ._replay import Message

_MAX_VALUE_BYTES = 1_044_480
_MAX_RECORDS = 1000
_MAX_APPEND_BYTES = 2**20
_MAX_SIGNAL_NAME_BYTES = 256
_MAX_TAGS = 7
_MAX_TAG_BYTES = 64


def find_large(what: str, value: Any, key: str = "") -> str | None:
    size = len(dumps(value).encode()) + len(key.encode())
    return f"{what} has {size} bytes, more than {_MAX_VALUE_BYTES}" if size > _MAX_VALUE_BYTES else None


def find_refusal(kind: str, fields: Message) -> str | None:
    """Says why a worker would refuse an operation."""
    if fields.get("table", "").startswith("flexlog."):
        return "table names that begin with 'flexlog.' are reserved"
    if kind in ("signal", "notify", "receive", "post"):
        what = "signal" if kind in ("signal", "notify") else "message"
        if not 1 <= len(fields["name"].encode()) <= _MAX_SIGNAL_NAME_BYTES:
            return f"give a {what} a name of 1 to {_MAX_SIGNAL_NAME_BYTES} bytes"
        return find_large(f"the value of a {what}", fields.get("value"), fields["name"])
    if kind == "write":
        return find_large("the value of a write", fields["value"], fields["key"])
    if "input" in fields:
        return find_large(f"the input of {fields['function']!r}", fields["input"])
    return _check_records(fields["records"]) if kind == "append" else None


def _check_records(records: list[Message]) -> str | None:
    size = sum(len(each["text"].encode() if "text" in each else base64.b64decode(each["base64"])) for each in records)
    if not 1 <= len(records) <= _MAX_RECORDS or size > _MAX_APPEND_BYTES:
        advice = f"append 1 to {_MAX_RECORDS} records, with at most {_MAX_APPEND_BYTES} bytes"
        return f"{len(records)} records with {size} bytes: {advice}"
    for tags in (record["tags"] for record in records):
        if len(tags) > _MAX_TAGS or not all(1 <= len(tag.encode()) <= _MAX_TAG_BYTES for tag in tags):
            return f"give a record at most {_MAX_TAGS} tags, each of 1 to {_MAX_TAG_BYTES} bytes"
    return None
