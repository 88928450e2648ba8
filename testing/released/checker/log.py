"""Starts `flexlog up`, and runs the command against a cluster."""

import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from .expect import Json
from .sandbox import ANY_PORT, Env, Sandbox, Server, Word

COLOR_FIELDS = "id owner shards max_age_secs max_bytes count bytes first last first_time last_time"
RECORD_FIELDS = "number", "payload", "tags", "time", "traceparent"


@dataclass(frozen=True)
class Client:
    """The command `flexlog`, with a cluster's address and credentials."""

    sandbox: Sandbox
    program: Path
    address: str = ANY_PORT
    env: Env = field(default_factory=dict)

    def with_env(self, **env: str) -> "Client":
        return replace(self, env={**self.env, **env})

    def run(self, *words: Word, stdin: str = "", code: int = 0) -> str:
        env = {"FLEXLOG_CLUSTER": self.address, **self.env}
        return self.sandbox.run(self.program, *words, stdin=stdin, code=code, env=env)

    def succeeds(self, *words: Word) -> bool:
        env = {"FLEXLOG_CLUSTER": self.address, **self.env}
        return self.sandbox.try_run(self.program, *words, env=env).returncode == 0

    def json(self, *words: Word, stdin: str = "", code: int = 0) -> list[Json]:
        return [json.loads(line) for line in self.run(*words, "--json", stdin=stdin, code=code).splitlines()]

    def digest(self, color: str, *flags: str) -> dict[str, Json]:
        """The count and hash of a color's records, and its trim point."""
        lines = self.json("read", color, "--times", *flags)
        records = [[line.get(name) for name in RECORD_FIELDS] for line in lines if "number" in line]
        trimmed = next((line["trimmed"] for line in lines if "trimmed" in line), None)
        sha256 = hashlib.sha256(json.dumps(records).encode()).hexdigest()
        return {"records": len(records), "trimmed": trimmed, "sha256": sha256}

    def describe(self, tags: dict[str, list[str]], omit: Iterable[str] = ()) -> Json:
        """All colors and their records, in the form of the fixtures' expected values. `tags` are read as well."""
        names = [color["name"] for color in self.json("colors")]
        colors = {}
        for name in names:
            info = self.json("info", name)[0]
            colors[name] = {key: info.get(key) for key in COLOR_FIELDS.split() if key not in omit} | self.digest(name)
            colors[name] |= {f"tag {tag}": self.digest(name, "--tag", tag) for tag in tags.get(name, ())}
        return {"names": names, "colors": colors, "tags": tags}

    def rights(self) -> Json:
        return {kind: self.json(kind, "list") for kind in ("token", "role", "limit")}


class Log(NamedTuple):
    """A running `flexlog up`."""

    server: Server
    client: Client
    address: str
    url: str


def start_log(sandbox: Sandbox, program: Path, folder: str, *flags: Word, listen: str = ANY_PORT) -> Log:
    sizes = "--area-limit", "32MiB", "--segment", "8MiB"
    server = sandbox.start(program, "up", "--dir", folder, "--listen", listen, "--http", ANY_PORT, *sizes, *flags)
    address = server.wait_for()
    return Log(server, Client(sandbox, program, address), address, server.http_url())
