"""Nodes with a Kafka port, `kcat`, and the workers."""

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from confluent_kafka.admin import AdminClient

from nodes import Node, free_address, serve, up

PATIENCE = 120
# `free_address` is not thread-safe.
STARTING = threading.Lock()


@contextmanager
def broker(folder: Path, *options: str | Path) -> Iterator[tuple[Node, str]]:
    """A `flexlog up`, and the address of its Kafka port."""
    with ExitStack() as running:
        with STARTING:
            address = free_address()
            node = running.enter_context(up(folder, "--kafka", address, *options))
        yield node, address


@contextmanager
def three_brokers(folder: Path) -> Iterator[tuple[list[Node], str, AdminClient]]:
    """A cluster, the addresses of its Kafka ports, and a client."""
    addresses = [free_address() for _ in range(3)]
    brokers = ",".join(addresses)
    options = [["--kafka", address] for address in addresses]
    with serve(folder, ["a", "b", "c"], options) as nodes:
        nodes[0].command("cluster", "init", "--timeout", "3m")
        admin = AdminClient({"bootstrap.servers": brokers, "log_level": 0})
        until("all brokers are listed", lambda: len(admin.list_topics(timeout=60).brokers) == 3)
        yield nodes, brokers, admin


def kcat(address: str, *words: str, stdin: str = "") -> str:
    done = subprocess.run(
        ["kcat", "-b", address, *words], input=stdin, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def worker_command(client: str, *arguments: str) -> list[str]:
    if client == "kafkajs":
        return ["node", f"{os.environ['KAFKAJS']}/worker.js", *arguments]
    return [sys.executable, str(Path(__file__).with_name("worker.py")), client, *arguments]


def is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)
