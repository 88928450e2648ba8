"""Warnings of what may be a bug, but is no proof of one. A text is the same in each replay, and has no values."""

import functools
import logging
from collections.abc import Callable

Warn = Callable[[str], None]

log = logging.getLogger("flexlog_functions")


def describe(function: str, text: str) -> str:
    return f"the function {function!r} may have a bug: {text}"


@functools.lru_cache(maxsize=1024)
def log_once(text: str) -> None:
    log.warning("%s", text)
