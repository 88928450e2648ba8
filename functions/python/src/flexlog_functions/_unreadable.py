"""Values from outside that Python cannot hold. They must fail their own operation, not the whole request."""

import json
import re
import sys
from typing import Any

MAX_DEPTH = 256
"""Writing a value takes three frames for each level, of the 1,000 that Python allows."""
TOO_DEEP = f"is nested more than {MAX_DEPTH} levels deep: flatten it"

# A value lies within a line, a message and its fields.
_MAX_LINE_DEPTH = MAX_DEPTH + 3
_TOKEN = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|[\[\]{}]|-?[0-9][0-9.eE+-]*')


class Unreadable:
    """Stands for such a value."""

    def __init__(self, why: str) -> None:
        self.why = why


def is_too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        containers = [each.values() if type(each) is dict else each for each in level if type(each) in (dict, list)]
        if not containers:
            return False
        level = [member for members in containers for member in members]
    return True


def parse_line(line: bytes) -> Any:
    """The messages of a line. An unreadable input becomes an `Unreadable`, and an unreadable answer a failure."""
    try:
        return json.loads(line)
    except json.JSONDecodeError:
        raise
    except (RecursionError, ValueError):
        text, reasons = _cut(line.decode())
    messages = json.loads(text)
    for index, why in reasons.items():
        [(kind, fields)] = messages[index].items()
        if kind == "start":
            fields["input"] = Unreadable(why)
        else:
            fields["fail"] = {"kind": "failed", "message": f"the value {why}"}
    return messages


def _cut(text: str) -> tuple[str, dict[int, str]]:
    """Puts `null` in place of what is too deep or too long. Also returns why, by the message's index."""
    max_digits = getattr(sys, "get_int_max_str_digits", int)() or len(text)
    kept: list[str] = []
    reasons: dict[int, str] = {}
    depth = resumed = 0
    message = -1
    for match in _TOKEN.finditer(text):
        token = match[0]
        if token in "[{":
            depth += 1
            message += depth == 2
            if depth == _MAX_LINE_DEPTH + 1:
                kept += text[resumed : match.start()], "null"
                reasons[message] = TOO_DEEP
        elif token in "]}":
            depth -= 1
            if depth == _MAX_LINE_DEPTH:
                resumed = match.end()
        elif depth <= _MAX_LINE_DEPTH and len(digits := token.lstrip("-")) > max_digits and digits.isdigit():
            kept += text[resumed : match.start()], "null"
            resumed = match.end()
            reasons[message] = f"has an integer of more than {max_digits} digits: send it as a text"
    return "".join([*kept, text[resumed:]]), reasons
