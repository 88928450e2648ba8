"""Real nodes on loopback, from the program that `$FLEXLOG_PROGRAM` names."""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

PROGRAM = os.environ["FLEXLOG_PROGRAM"]
SMALL = ["--area-limit", "64MiB", "--segment", "8MiB"]


def command(*words: str | Path) -> str:
    """Runs `flexlog` to its end, which must be a good one."""
    done = subprocess.run([PROGRAM, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words}: {done.stderr}"
    return done.stdout.strip()


def _addresses() -> Iterator[str]:
    # Below the ports that the system hands out, so that none is taken while its node is stopped.
    for step in range(20_000):
        port = 10_000 + (os.getpid() * 257 + step) % 20_000
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield f"127.0.0.1:{port}"


free_address = _addresses().__next__


class Node:
    """A process that serves HTTP, and can be killed and started again at the same address."""

    def __init__(self, *words: str | Path) -> None:
        self.http = free_address()
        self.url = f"http://{self.http}"
        self.words = [*words, "--http", self.http]
        self.address = ""
        self._as_admin: list[str] = []

    def spawn(self) -> None:
        self._process = subprocess.Popen([PROGRAM, *self.words], stdout=subprocess.PIPE, text=True)

    def await_line(self) -> str:
        assert self._process.stdout
        line: str = self._process.stdout.readline()
        return line

    def await_ready(self) -> None:
        line = self.await_line()
        assert line.startswith("ready "), f"{self.words} did not start"
        self.address = line.split()[-1]

    def start(self) -> None:
        self.spawn()
        self.await_ready()

    def kill(self) -> None:
        with self._process:
            self._process.kill()

    def command(self, *words: str | Path) -> str:
        return command(*words, "--cluster", self.address, *self._as_admin)

    def is_healthy(self) -> bool:
        words = [PROGRAM, "status", "--check", "--cluster", self.address, *self._as_admin]
        return subprocess.run(words, capture_output=True, check=False).returncode == 0

    def enable_rights(self) -> None:
        with TemporaryDirectory() as folder:
            self.command("rights", "enable", "--out", file := Path(folder, "token"))
            self._as_admin = ["--token", file.read_text().strip()]

    def token(self, principal: str, roles: str, prefix: str) -> str:
        self.command("role", "grant", principal, roles, prefix)
        return self.command("token", "create", principal)


@contextmanager
def up(folder: Path, *more: str | Path, shards: int = 1) -> Iterator[Node]:
    node = Node("up", "--dir", folder / "data", "--listen", "127.0.0.1:0", "--shards", str(shards), *SMALL, *more)
    node.spawn()
    try:
        node.await_ready()
        yield node
    finally:
        node.kill()


@contextmanager
def serve(folder: Path, zones: list[str], own: list[list[str]] | None = None) -> Iterator[list[Node]]:
    """A node in each zone, named `node-1` and so on, each with its `own` options. They wait for `cluster init`."""
    addresses = [free_address() for _ in zones]
    # A busy machine must not pass for a failure.
    options = ["--peers", ",".join(addresses), "--cores", "1", "--detect", "1s", "--replica-timeout", "5s", *SMALL]
    nodes = []
    with ExitStack() as running:
        for number, (zone, address) in enumerate(zip(zones, addresses, strict=True), 1):
            name = f"node-{number}"
            node = Node("serve", "--dir", folder / name, "--name", name, "--zone", zone, "--listen", address, *options)
            node.words += own[number - 1] if own else []
            node.address = address
            node.spawn()
            running.callback(node.kill)
            nodes.append(node)
        for node in nodes:
            node.await_line()
        yield nodes


@contextmanager
def cluster(folder: Path) -> Iterator[dict[str, Node]]:
    """A root over two leaves, one of them with a standby, and two shards of three replicas: by their names."""
    lines = ['cluster = "test"', 'data = "data"', 'transport = "tcp"']
    lines += ["[storage]", 'area_limit = "64MiB"', 'segment = "8MiB"']
    # A busy machine must not pass for a failure.
    lines += ["[failover]", "detect_ms = 3000", "replica_timeout_ms = 5000"]
    lines += ["[[sequencer]]", 'name = "root"', f'address = "{free_address()}"']
    roles = {"root": ["sequencer", "root"], "east-standby-1": ["sequencer", "east", "--standby", "1"]}
    for shard, leaf in enumerate(["east", "west"], 1):
        roles[leaf] = ["sequencer", leaf]
        lines += ["[[sequencer]]", f'name = "{leaf}"', 'parent = "root"', f'address = "{free_address()}"']
        lines += [f'standbys = ["{free_address()}"]'] if leaf == "east" else []
        lines += ["[[shard]]", f"id = {shard}", f'leaf = "{leaf}"', "min_view = 2"]
        for replica in range(3 * shard - 2, 3 * shard + 1):
            roles[f"replica-{replica}"] = ["replica", str(replica)]
            lines += ["[[shard.replica]]", f"id = {replica}", f'address = "{free_address()}"']
    file = folder / "cluster.toml"
    file.write_text("\n".join(lines))
    nodes = {name: Node(*words, "--config", file) for name, words in roles.items()}
    standby = nodes["east-standby-1"]
    with ExitStack() as running:
        # The standby comes last, or it might take its position first.
        for group in [node for node in nodes.values() if node is not standby], [standby]:
            for node in group:
                node.spawn()
                running.callback(node.kill)
            for node in group:
                node.await_ready()
        yield nodes
