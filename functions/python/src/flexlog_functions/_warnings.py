"""Warnings of what may be a bug, but is no proof of one. A text is the same in each replay, and has no values."""

import functools
import logging
import re
import traceback
from collections.abc import Callable

Warn = Callable[[str], None]

log = logging.getLogger("flexlog_functions")

# Control characters, and those that change the direction of text.
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
_FRAME = re.compile(r'[ |]+File "')


def _escape(text: str) -> str:
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


def _escape_record(record: logging.LogRecord) -> bool:
    """Callers choose parts of errors, and must not forge a line of the log or control a terminal."""
    record.msg, record.args = _escape(record.getMessage()), ()
    if record.exc_info and (error := record.exc_info[1]):
        parts = [part.strip("\n") for part in traceback.format_exception(error)]
        lines = [line for part in parts for line in (part.split("\n") if _FRAME.match(part) else [part])]
        # Formatters use this text if there is one. It is indented, since each line of a note is a part of its own.
        record.exc_text = "\n".join(f"  {_escape(line)}" for line in lines)
    return True


log.addFilter(_escape_record)


def describe(function: str, text: str) -> str:
    return f"the function {function!r} may have a bug: {text}"


@functools.lru_cache(maxsize=1024)
def log_once(text: str) -> None:
    log.warning("%s", text)
