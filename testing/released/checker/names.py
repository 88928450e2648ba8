"""Collects the metrics and JSON fields that the parts see, and compares them with those of the release."""

import re

from . import SURFACE
from .expect import Broken, Json
from .web import ok


def released(file: str) -> set[str]:
    return set((SURFACE / file).read_text().splitlines())


class Names:
    def __init__(self) -> None:
        # `FAMILY TYPE`, and `FAMILY TYPE LABEL` for each label.
        self.metrics: set[str] = set()
        # `COMMAND: .FIELD`, and `COMMAND: .FIELD TYPE` for a value that is not null.
        self.fields: set[str] = set()

    def scrape(self, url: str, **headers: str) -> None:
        text = ok("GET", f"{url}/metrics", **headers)
        types = dict(re.findall(r"^# TYPE (\S+) (\S+)", text, re.M))
        for name, labels in re.findall(r"^(\w+)(?:\{(.*)\})? \S+$", text, re.M):
            family = name if name in types else re.sub(r"_(bucket|sum|count)$", "", name)
            for label in ["", *re.findall(r'(\w+)="', labels)]:
                self.metrics.add(f"{family} {types.get(family)} {label}".strip())

    def record(self, prefix: str, value: Json) -> Json:
        """Records the fields of a command's JSON with their types, and returns the JSON."""
        if isinstance(value, list):
            for element in value:
                self.record(prefix, element)
        elif isinstance(value, dict):
            for key, element in value.items():
                self.fields.add(f"{prefix}.{key}")
                self.record(f"{prefix}.{key}", element)
        elif value is not None:
            kind = "boolean" if isinstance(value, bool) else "string" if isinstance(value, str) else "number"
            self.fields.add(f"{prefix} {kind}")
        return value

    def check(self, unseen_commands: tuple[str, ...]) -> None:
        """`unseen_commands` are those that only a skipped part would have run."""
        typed = {line.rpartition(" ")[0] for line in self.fields if line.endswith((" number", " string", " boolean"))}
        # A field that was only seen as null may have any type.
        untyped = self.fields - typed
        fields = {line for line in released("json-fields.txt") if not line.startswith(unseen_commands)}
        lost_fields = {line for line in fields - self.fields if line.rpartition(" ")[0] not in untyped}
        for file, lost in ("metrics.txt", released("metrics.txt") - self.metrics), ("json-fields.txt", lost_fields):
            if lost:
                raise Broken(f"{file}: {len(lost)} gone: {'; '.join(sorted(lost))[:400]}")
