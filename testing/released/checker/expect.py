"""Assertions, and the two ways in which a check does not pass."""

import json
import os
import shutil
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

Json = Any
T = TypeVar("T")
TIMEOUT_SECONDS = 90
BUILD_SECONDS = 600


class Broken(Exception):
    """Something differs from the release."""


class Missing(Exception):
    """A tool that the check needs is not installed."""


def need(tool: str, *folders: Path) -> str:
    """The path of a tool on PATH or in one of `folders`."""
    found = shutil.which(tool) or shutil.which(tool, path=os.pathsep.join(map(str, folders)))
    if not found:
        raise Missing(tool)
    return found


def same(what: str, expected: Json, actual: Json) -> None:
    """An object may have gained fields; everything else must be equal."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key, value in expected.items():
            if key not in actual:
                raise Broken(f"{what}: {key} is gone")
            same(f"{what}: {key}", value, actual[key])
    elif isinstance(expected, list | tuple) and isinstance(actual, list | tuple) and len(expected) == len(actual):
        for index, element in enumerate(expected):
            same(f"{what} [{index}]", element, actual[index])
    elif expected != actual:
        raise Broken(f"{what}: expected {expected!r:.200}, got {actual!r:.200}")


def kept(what: str, released: Iterable[str], current: Iterable[str]) -> None:
    if lost := sorted(set(released) - set(current)):
        raise Broken(f"{what}: {len(lost)} gone or changed: {'; '.join(lost)[:400]}")


def json_lines(text: str) -> list[Json]:
    return [json.loads(line) for line in text.splitlines()]


def until(what: str, poll: Callable[[], T | None]) -> T:
    """Polls until the result is true, and returns it."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := poll()):
        if time.monotonic() > deadline:
            raise Broken(f"{what}: not within {TIMEOUT_SECONDS} s")
        time.sleep(0.1)
    return result
