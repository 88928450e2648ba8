"""Collects the metrics and JSON fields that the parts see, and compares them with those of a release."""

import contextlib
import re
from pathlib import Path

from .expect import Broken, Json, kept, until
from .web import ok


class Names:
    def __init__(self, surface: Path) -> None:
        self.surface = surface
        # `FAMILY TYPE`, and `FAMILY TYPE LABEL` for each label.
        self.metrics: set[str] = set()
        # `COMMAND: .FIELD`, and `COMMAND: .FIELD TYPE` for a value that is not null.
        self.fields: set[str] = set()

    def released(self, file: str) -> set[str]:
        return set((self.surface / file).read_text().splitlines())

    def scrape(self, url: str, **headers: str) -> None:
        text = ok("GET", f"{url}/metrics", **headers)
        types = dict(re.findall(r"^# TYPE (\S+) (\S+)", text, re.M))
        for name, labels in re.findall(r"^(\w+)(?:\{(.*)\})? \S+$", text, re.M):
            family = name if name in types else re.sub(r"_(bucket|sum|count)$", "", name)
            for label in ["", *re.findall(r'(\w+)="', labels)]:
                self.metrics.add(f"{family} {types.get(family)} {label}".strip())

    def wait_for_metrics(self, pattern: str, *urls: str, **headers: str) -> None:
        """Some metrics appear only after a timer. Waits for those that match; `check` reports any that never do."""
        awaited = {line for line in self.released("metrics.txt") if re.match(f"flexlog_{pattern}", line)}

        def is_complete() -> bool:
            for url in urls:
                self.scrape(url, **headers)
            return awaited <= self.metrics

        if not is_complete():
            with contextlib.suppress(Broken):
                until("all metrics appear", is_complete)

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

    def check(self, unseen: tuple[str, ...]) -> None:
        """`unseen` has the prefixes of the names that only a part which did not run would have seen."""
        typed = {line.rpartition(" ")[0] for line in self.fields if line.endswith((" number", " string", " boolean"))}
        # A field that was only seen as null may have any type.
        untyped = self.fields - typed
        metrics, fields = (
            {line for line in self.released(file) if not line.startswith(unseen)}
            for file in ("metrics.txt", "json-fields.txt")
        )
        kept("metrics.txt", metrics, self.metrics)
        kept("json-fields.txt", {line for line in fields if line.rpartition(" ")[0] not in untyped}, self.fields)
