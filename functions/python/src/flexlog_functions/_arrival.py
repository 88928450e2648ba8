"""Refuses a model that its own class would read as another value than it has written.

That is known only between functions of this application. Another program may read the JSON in its own way, and may
send JSON that needs the conversions of validators.
"""

import contextlib
from typing import Any

from ._clock import depends_on_clock
from ._json import Mismatch, dumps, from_json, has_sets, to_json
from ._shapes import cached_by_identity, fields_of, hints_in, is_model, with_json


@cached_by_identity
def _is_checked(hint: Any) -> bool:
    # A validator that reads the clock is meant to give another value.
    return any(isinstance(each, type) and is_model(each) for each in hints_in(hint)) and not depends_on_clock(hint)


def check_input(value: Any, encoded: Any, hint: Any, subject: str) -> None:
    if not _is_checked(hint):
        return
    try:
        decoded = from_json(encoded, hint, subject)
    except Exception:
        # The callee refuses the value itself.
        return
    sent = {id(fields): type(part) for part, fields in with_json(value, encoded)}
    for part, fields in with_json(decoded, encoded):
        if sent.get(id(fields)) is type(part):
            _check(part, fields, subject)


def check_result(decoded: Any, encoded: Any, hint: Any, subject: str) -> None:
    """The receiver checks a result, since one that goes to a caller outside is plain JSON."""
    for part, fields in with_json(decoded, encoded) if _is_checked(hint) else ():
        _check(part, fields, subject)


def _check(model: Any, fields: Any, subject: str) -> None:
    why = None
    # Validators and serializers can raise anything.
    with contextlib.suppress(Exception):
        why = _find_change(model, fields) if is_model(type(model)) else None
    if why:
        raise Mismatch(f"would arrive changed, since {type(model).__name__} {why}", subject)


def _find_change(model: Any, fields: Any) -> str | None:
    kind = type(model)
    is_ordered = not has_sets(kind)
    written = to_json(model, "it")
    if not _differs(fields, written, is_ordered):
        return None
    for name, field in (fields_of(kind) or {}).items():
        alias = field.serialization_alias
        if alias in fields and name not in model.model_fields_set and fields[alias] != written[alias]:
            return f"writes {name!r} as {alias!r}, and does not read that: use `alias`"
    # One change is a correction, such as of a default that was never validated.
    if _differs(written, to_json(from_json(written, kind, "it"), "it"), is_ordered):
        return "changes a field each time it is read: let its validators leave a valid value alone, or pass a dict"
    return None


def _differs(sent: Any, again: Any, is_ordered: bool) -> bool:
    """The fields of a subclass may be dropped, and defaults added."""
    if isinstance(sent, dict) and isinstance(again, dict):
        return any(name in again and _differs(part, again[name], is_ordered) for name, part in sent.items())
    if isinstance(sent, list) and isinstance(again, list) and len(sent) == len(again):
        pairs = zip(*(each if is_ordered else sorted(each, key=dumps) for each in (sent, again)), strict=True)
        return any(_differs(one, other, is_ordered) for one, other in pairs)
    return bool(sent != again)
