"""Collects metrics and JSON fields, and compares them with those that the release's manual names."""

import contextlib
import re

from ..expect import Broken, Json, kept, until
from ..web import ok
from . import released


class Names:
    def __init__(self, file: str) -> None:
        self.file = file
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

    def record(self, prefix: str, value: Json) -> None:
        """Records the fields of a command's JSON with their types."""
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

    def check(self, *urls: str, **headers: str) -> None:
        """Compares the recorded fields, and the metrics at these URLs."""
        fields = {line for line in released(self.file) if ": " in line}
        metrics = released(self.file) - fields
        typed = {line.rpartition(" ")[0] for line in self.fields if line.endswith((" number", " string", " boolean"))}
        # A field that was only seen as null may have any type.
        untyped = self.fields - typed
        kept(self.file, {line for line in fields if line.rpartition(" ")[0] not in untyped}, self.fields)

        def has_all_metrics() -> bool:
            for url in urls:
                self.scrape(url, **headers)
            return metrics <= self.metrics

        # Some metrics appear only after a timer. The comparison names those that never do.
        with contextlib.suppress(Broken):
            until("all metrics appear", has_all_metrics)
        kept(self.file, metrics, self.metrics)
