"""Compares an OpenAPI description with the released one."""

import json
from collections.abc import Iterator

from ..expect import Broken, Json
from . import SURFACE

PROSE = "description", "summary", "example", "examples", "title", "tags"


def facts(document: Json, value: Json, at: str, references: tuple[str, ...] = ()) -> Iterator[str]:
    """Flattens `value` into one line for each route, parameter, status, field and value. Omits prose and bounds."""
    if isinstance(value, dict) and "$ref" in value:
        target = document
        for step in value["$ref"].split("/")[1:]:
            target = target[step]
        if value["$ref"] not in references:
            yield from facts(document, target, at, (*references, value["$ref"]))
    elif isinstance(value, dict):
        if "in" in value and "name" in value:
            at = f"{at} {value['in']} {value['name']}"
        yield at
        for key, inner in value.items():
            # Below `properties` a key is a field's name, not a keyword.
            is_keyword = not at.endswith("properties")
            if is_keyword and key == "required":
                required = inner if isinstance(inner, list) else ["it"] if inner else []
                yield from (f"{at} requires {name}" for name in required)
            elif not (is_keyword and (key in PROSE or key.startswith(("max", "min")))):
                yield from facts(document, inner, f"{at} {key}", references)
    elif isinstance(value, list):
        for inner in value:
            yield from facts(document, inner, at, references)
    else:
        yield f"{at} {value}"


def is_request_requirement(fact: str) -> bool:
    return " requires " in fact and " responses " not in fact


def check_routes(file: str, current: Json) -> None:
    """Every released fact still holds, and no released request needs more than it did."""
    released = json.loads((SURFACE / file).read_text())
    old, new = (set(facts(document, document["paths"], "")) for document in (released, current))
    breaks = {fact for fact in old - new if not is_request_requirement(fact)}
    for fact in filter(is_request_requirement, new - old):
        owner = fact.partition(" requires ")[0]
        is_new_parameter = fact.endswith(" requires it") and owner.partition(" parameters ")[0] in old
        if owner in old or is_new_parameter:
            breaks.add(f"{fact}, which is new")
    if breaks:
        raise Broken(f"{file}: {len(breaks)} changes, such as{min(breaks, key=len)}")
