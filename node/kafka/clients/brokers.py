"""Nodes with a Kafka port, and `kcat`."""

import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from nodes import Node, free_address, up

PATIENCE = 120


@contextmanager
def broker(folder: Path, *options: str | Path) -> Iterator[tuple[Node, str]]:
    """A `flexlog up`, and the address of its Kafka port."""
    address = free_address()
    with up(folder, "--kafka", address, *options) as node:
        yield node, address


def kcat(address: str, *words: str, stdin: str = "") -> str:
    done = subprocess.run(
        ["kcat", "-b", address, *words], input=stdin, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)
