"""Checks that the Helm chart still has every released value, with its types and choices."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

from .. import PROJECT
from ..context import Context
from ..expect import Json, kept
from ..sandbox import Sandbox


def allowed(schema: Json, at: str) -> Iterator[str]:
    types = schema.get("type", [])
    for choice in ([types] if isinstance(types, str) else types) + schema.get("enum", []):
        yield f"{at} may be {choice}"
    for key, inner in schema.get("properties", {}).items():
        yield from allowed(inner, f"{at}.{key}")


def facts(folder: Path) -> Iterator[str]:
    path: list[str] = []
    for indent, key in re.findall(r"^( *)(\w+):", (folder / "values.yaml").read_text(), re.M):
        path[len(indent) // 2 :] = [key]
        yield ".".join(path)
    yield from allowed(json.loads((folder / "values.schema.json").read_text()), "")


def chart(context: Context, _: Sandbox) -> None:
    kept("values.yaml", facts(context.surface), facts(PROJECT / "packaging/helm/flexlog"))
