"""Starts `flexlog up` and clusters of processes, and runs the command against them."""

import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from .expect import TIMEOUT_SECONDS, Json, json_lines, same, until
from .sandbox import ANY_PORT, Env, Sandbox, Server, Word

COLOR_FIELDS = "id owner shards max_age_secs max_bytes count bytes first last first_time last_time"
RECORD_FIELDS = "number", "payload", "tags", "time", "traceparent"
SIZES = "--area-limit", "32MiB", "--segment", "8MiB"
ALONE = "--shards", 1, "--replicas", 1


def sha256(value: Json) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


@dataclass(frozen=True)
class Client:
    """The command `flexlog`, with a cluster's address and credentials."""

    sandbox: Sandbox
    program: Path
    address: str = ANY_PORT
    env: Env = field(default_factory=dict)

    def with_env(self, **env: str) -> "Client":
        return replace(self, env={**self.env, **env})

    def run(self, *words: Word, stdin: str = "", code: int = 0, timeout: int = TIMEOUT_SECONDS) -> str:
        env = {"FLEXLOG_CLUSTER": self.address, **self.env}
        return self.sandbox.run(self.program, *words, stdin=stdin, code=code, env=env, timeout=timeout)

    def succeeds(self, *words: Word) -> bool:
        env = {"FLEXLOG_CLUSTER": self.address, **self.env}
        return self.sandbox.try_run(self.program, *words, env=env).returncode == 0

    def json(self, *words: Word, stdin: str = "", code: int = 0) -> list[Json]:
        return json_lines(self.run(*words, "--json", stdin=stdin, code=code))

    def digest(self, color: str, *flags: str) -> dict[str, Json]:
        """The count and hash of a color's records, the hash of their headers, and its trim point."""
        lines = self.json("read", color, "--times", *flags)
        records = [[line.get(name) for name in RECORD_FIELDS] for line in lines if "number" in line]
        trimmed = next((line["trimmed"] for line in lines if "trimmed" in line), None)
        headers = [[[it["name"], it["value"]] for it in line.get("headers", [])] for line in lines if "number" in line]
        return {"records": len(records), "trimmed": trimmed, "sha256": sha256(records), "headers": sha256(headers)}

    def describe(self, tags: dict[str, list[str]], omit: Iterable[str] = (), without: tuple[str, ...] = ()) -> Json:
        """The colors and their records, in the form of the fixtures' expected values.

        `tags` are read as well. `omit` has fields to leave out, and `without` prefixes of colors.
        """
        listed = [color for color in self.json("colors") if not color["name"].startswith(without)]
        labels = {color["name"]: color.get("labels", {}) for color in listed}
        colors = {}
        for name in labels:
            info = self.json("info", name)[0]
            colors[name] = {key: info.get(key) for key in COLOR_FIELDS.split() if key not in omit} | self.digest(name)
            colors[name] |= {f"tag {tag}": self.digest(name, "--tag", tag) for tag in tags.get(name, ())}
            colors[name]["labels"] = labels[name]
        return {"names": list(labels), "colors": colors, "tags": tags}

    def wait_until_healthy(self) -> None:
        until("the cluster is healthy", lambda: self.succeeds("status", "--check", "--interval", 0))

    def rights(self) -> Json:
        return {kind: self.json(kind, "list") for kind in ("token", "role", "limit")}


class Log(NamedTuple):
    """A running log of one process."""

    server: Server
    client: Client
    address: str
    url: str

    def broker(self) -> str:
        """The address of a log that was started with `--kafka`."""
        return self.server.wait_for(r"^kafka (\S+)")


def start_log(sandbox: Sandbox, program: Path, folder: str, *flags: Word, listen: str = ANY_PORT) -> Log:
    server = sandbox.start(program, "up", "--dir", folder, "--listen", listen, "--http", ANY_PORT, *SIZES, *flags)
    address = server.wait_for()
    return Log(server, Client(sandbox, program, address), address, server.http_url())


def start_cluster(sandbox: Sandbox, program: Path, processes: list[str]) -> list[Server]:
    flags = "--config", "cluster.toml", "--http", ANY_PORT
    servers = [sandbox.start(program, "run", name, *flags) for name in processes]
    for server in servers:
        server.wait_for()
        server.http_url()
    return servers


def check_appends(client: Client, colors: Iterable[str]) -> None:
    for color in colors:
        client.run("append", color, stdin="new\n")
        same(f"a new record of {color}", "new\n", client.run("tail", color, "--last", 1))


def check_colors(what: str, client: Client, expected: Json, omit: Iterable[str] = ()) -> None:
    same(what, expected, client.describe(expected["tags"], omit))


def check_recreation(client: Client, color: str, last: str) -> None:
    """`last` is the last number of the deleted color of that name."""
    before, after = (
        tuple(map(int, number.split("."))) for number in (last, client.run("append", color, stdin="new\n"))
    )
    same("a recreated color continues above its name's numbers", True, after > before)


def last_number(client: Client, color: str, tag: str) -> Json:
    """The last number of a tag as conditions see it."""
    return client.json("append", color, "--tag", tag, "--if-none", tag, stdin="refused", code=1)[0]["met"]
