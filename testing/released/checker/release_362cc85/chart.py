"""Checks that the Helm chart still has every released value, with its types and choices."""

import json
import re
from collections.abc import Iterator

from .. import PROJECT
from ..context import Context
from ..expect import Json, kept
from ..sandbox import Sandbox
from . import released


def allowed(schema: Json, at: str) -> Iterator[str]:
    types = schema.get("type", [])
    for choice in ([types] if isinstance(types, str) else types) + schema.get("enum", []):
        yield f"{at} may be {choice}"
    for key, inner in schema.get("properties", {}).items():
        yield from allowed(inner, f"{at}.{key}")


def chart(_context: Context, _sandbox: Sandbox) -> None:
    folder = PROJECT / "packaging/helm/flexlog"
    facts = list(allowed(json.loads((folder / "values.schema.json").read_text()), ""))
    path: list[str] = []
    for indent, key in re.findall(r"^( *)(\w+):", (folder / "values.yaml").read_text(), re.M):
        path[len(indent) // 2 :] = [key]
        facts.append("." + ".".join(path))
    kept("chart.txt", released("chart.txt"), facts)
