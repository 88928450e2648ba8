"""Three nodes are upgraded, rolled back and upgraded again under load. Then their backup is restored."""

import itertools
import os
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from .. import PROJECT, RELEASES
from ..context import Context
from ..expect import TIMEOUT_SECONDS, Broken, Json, Missing, same, until
from ..kafka import Kafka
from ..log import Client
from ..packages import python_env
from ..sandbox import Sandbox, Server
from ..web import ok

COLORS = 10_000
LINES_PER_COLOR = 10
PARALLEL_REQUESTS = 32
BACKUP_SECONDS = 900
# The exit code of `ci/previous-release --find` for a program that is missing.
NOT_BUILT = 3


class Nodes:
    """Three nodes with default settings, at consecutive ports. Kafka's ports are three higher, and HTTP's six."""

    def __init__(self, sandbox: Sandbox, program: Path, folder: str, port: int) -> None:
        self.sandbox, self.folder = sandbox, folder
        self.addresses, self.brokers, self.http = (
            [f"127.0.0.1:{port + 3 * kind + at}" for at in range(3)] for kind in range(3)
        )
        self.urls = [f"http://{address}" for address in self.http]
        self.client = Client(sandbox, program, ",".join(self.addresses))
        self.servers = [self.start(index, program) for index in range(3)]
        self.client.run("cluster", "init")
        self.client.wait_until_healthy()

    def start(self, index: int, program: Path) -> Server:
        flags = ["--dir", f"{self.folder}/n{index}", "--peers", self.client.address, "--listen", self.addresses[index]]
        return self.sandbox.start(program, "serve", *flags, "--kafka", self.brokers[index], "--http", self.http[index])


class Load:
    """The commands of both programs append and follow. `load.py` writes by Kafka and with the old Python package."""

    def __init__(self, context: Context, nodes: Nodes, previous: Path) -> None:
        self.sandbox = sandbox = nodes.sandbox
        Kafka(nodes.brokers).create("ledger", 2)
        env = {"FLEXLOG_CLUSTER": nodes.client.address}
        self.writers: dict[str, Server] = {}
        self.followers: dict[str, Server] = {}
        for color, writer, follower in ("by-old", previous, context.flexlog), ("by-new", context.flexlog, previous):
            nodes.client.run("color", "create", color)
            append = "append", color, "--tag", "t", "--timeout", "80s"
            self.writers[color] = sandbox.start(writer, *append, env=env, stdin=subprocess.PIPE)
            self.followers[color] = sandbox.start(
                follower, "tail", color, "--from", "0.0", "--follow", "--numbers", env=env
            )
        packages = sandbox.extract(RELEASES / context.commit / "built/packages.tar.zst", "packages") / "python"
        env = python_env(context, "httpx", "confluent_kafka", packages=packages)
        arguments = ",".join(nodes.urls), ",".join(nodes.brokers)
        self.script = sandbox.start(sys.executable, context.sources / "load.py", *arguments, env=env)
        self.sent: list[str] = []
        self.is_over = threading.Event()
        self.feeder = threading.Thread(target=self.feed, daemon=True)
        self.feeder.start()

    def feed(self) -> None:
        """Ends when a writer has exited, which `acknowledged` reports."""
        pipes = [pipe for writer in self.writers.values() if (pipe := writer.process.stdin)]
        while not self.is_over.wait(0.05) and all(writer.process.poll() is None for writer in self.writers.values()):
            lines = [f"line {len(self.sent) + count}" for count in range(10)]
            self.sent += lines
            for pipe in pipes:
                os.write(pipe.fileno(), "".join(f"{line}\n" for line in lines).encode())
        for pipe in pipes:
            pipe.close()

    def acknowledged(self) -> dict[str, list[tuple[str, str]]]:
        """The numbers and texts of each color's acknowledged records."""
        for writer in *self.writers.values(), self.script:
            if writer.process.poll():
                raise Broken(f"a writer has failed: {writer.output.read_text()[-400:]}")
        records: dict[str, list[tuple[str, str]]] = {"chain": [], "ledger": []}
        for color, writer in self.writers.items():
            numbers = re.findall(r"^(\d+\.\d+)\n", writer.output.read_text(), re.M)
            records[color] = list(zip(numbers, self.sent, strict=False))
        for color, number, text in re.findall(
            r"^acknowledged (\S+) (\S+) (\S+)\n", self.script.output.read_text(), re.M
        ):
            records.setdefault(color, []).append((number, text))
        return records

    def wait_for_progress(self, when: str) -> None:
        before = self.acknowledged()

        def has_progressed() -> bool:
            now = self.acknowledged()
            return all(len(now[color]) >= len(before[color]) + 3 for color in (*self.writers, "chain", "ledger"))

        until(f"all writers continue {when}", has_progressed)

    def finish(self) -> None:
        self.is_over.set()
        self.feeder.join(TIMEOUT_SECONDS)
        (self.sandbox.dir / "stop").touch()
        for writer in *self.writers.values(), self.script:
            writer.process.wait(TIMEOUT_SECONDS)
        for color, follower in self.followers.items():
            self.check_follower(color, follower)

    def check_follower(self, color: str, follower: Server) -> None:
        lines = [f"{number}\t{text}" for number, text in self.acknowledged()[color]]
        same(f"the acknowledged lines of {color}", len(self.sent), len(lines))
        until(f"the follower of {color} has all", lambda: f"{lines[-1]}\n" in follower.output.read_text())
        same(f"the follower of {color}", lines, re.findall(r"^\d+\.\d+\t.*", follower.output.read_text(), re.M))
        follower.kill()

    def check_colors(self, client: Client) -> None:
        """Each color has exactly what was acknowledged."""
        acknowledged = self.acknowledged()
        committed = [text for _, text in acknowledged.pop("ledger")]
        for color in "ledger", "ledger/1":
            same(color, committed, client.run("read", color, "--committed").split())
        for color, records in acknowledged.items():
            lines = [f"{number}\t{text}" for number, text in records]
            same(color, lines, client.run("read", color, "--numbers").splitlines())


def find_previous() -> Path:
    found = subprocess.run([PROJECT / "ci/previous-release", "--find"], stdout=subprocess.PIPE, text=True)
    if found.returncode == NOT_BUILT:
        raise Missing("the previous release: run 'ci/previous-release'")
    found.check_returncode()
    return Path(found.stdout.strip())


def source_lines() -> dict[str, list[str]]:
    """Each of the many colors, with lines of this project's manual and sources."""
    files = sorted(PROJECT.glob("docs/**/*.md")) + sorted(PROJECT.glob("*/src/**/*.rs"))
    lines = itertools.cycle(line for file in files for line in file.read_text().splitlines() if line.strip())
    return {f"lines-{index:05}": list(itertools.islice(lines, LINES_PER_COLOR)) for index in range(COLORS)}


def write_colors(nodes: Nodes, colors: list[tuple[str, list[str]]]) -> None:
    def write(url: str, color: tuple[str, list[str]]) -> None:
        name, lines = color
        records = [{"data": line, "tags": [f"width-{len(line) // 40}"]} for line in lines]
        ok("POST", f"{url}/v1/colors/{name}/batch", {"records": records})

    with ThreadPoolExecutor(PARALLEL_REQUESTS) as pool:
        list(pool.map(write, itertools.cycle(nodes.urls), colors))


def compare_colors(source: Nodes, restored: Nodes, colors: dict[str, list[str]]) -> None:
    """Both clusters have each line, with the same number, time and tags."""

    def compare(index: int, name: str) -> None:
        pages: Json = [ok("GET", f"{nodes.urls[index % 3]}/v1/colors/{name}/records") for nodes in (source, restored)]
        same(name, colors[name], [record["data"] for record in pages[0]["records"]])
        same(f"{name}, restored", pages[0]["records"], pages[1]["records"])

    names = [sorted(color["name"] for color in nodes.client.json("colors")) for nodes in (source, restored)]
    # A new cluster has its own list of brokers.
    same("the restored colors", *(sorted(set(listed) - {"kafka.brokers"}) for listed in names))
    with ThreadPoolExecutor(PARALLEL_REQUESTS) as pool:
        list(pool.map(compare, itertools.count(), colors))


def rolling(context: Context, sandbox: Sandbox) -> None:
    previous, current = find_previous(), context.flexlog
    colors = source_lines()
    nodes = Nodes(sandbox, previous, "data", 25280)
    write_colors(nodes, list(colors.items())[: COLORS // 2])

    load = Load(context, nodes, previous)
    load.wait_for_progress("at first")
    for phase, program in ("the upgrade", current), ("the rollback", previous), ("the second upgrade", current):
        for index in range(3):
            nodes.servers[index].stop()
            load.wait_for_progress(f"without n{index} in {phase}")
            nodes.servers[index] = nodes.start(index, program)
            nodes.servers[index].wait_for()
            nodes.client.wait_until_healthy()
            load.wait_for_progress(f"with n{index} after {phase}")
    load.finish()
    load.check_colors(nodes.client)
    nodes.client = replace(nodes.client, program=current)
    load.check_colors(nodes.client)
    same("the replicas", {"equal": True}, nodes.client.json("cluster", "compare")[-1])
    same("finalized before the command", False, nodes.client.json("status")[0]["finalized"])
    nodes.client.run("cluster", "finalize", "--yes")
    write_colors(nodes, list(colors.items())[COLORS // 2 :])

    restored = Nodes(sandbox, current, "restored", 25290)
    for command, client in ("backup", nodes.client), ("restore", restored.client):
        start = time.monotonic()
        client.run(command, "backup", timeout=BACKUP_SECONDS)
        print(f"{context.commit}/rolling: the {command} of {COLORS} colors took {time.monotonic() - start:.1f} s")
    compare_colors(nodes, restored, colors)
    load.check_colors(restored.client)
