"""Parses server-sent events."""

from typing import NamedTuple


class Event(NamedTuple):
    name: str
    data: str
    id: str | None


class Parser:
    """Takes the bytes of one stream as they arrive. Only LF ends a line: a payload may contain U+2028."""

    def __init__(self) -> None:
        self._rest = b""
        self._fields: dict[str, str] = {}

    def feed(self, chunk: bytes) -> list[Event]:
        """The events that this chunk completes."""
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        events = []
        for line in lines:
            name, _, value = line.removesuffix(b"\r").decode().partition(":")
            if name:
                self._fields[name] = value.removeprefix(" ")
            elif not line.startswith(b":") and self._fields:
                fields, self._fields = self._fields, {}
                events.append(Event(fields.get("event", "message"), fields.get("data", ""), fields.get("id")))
        return events
