"""Runs command lines with one program, and records their exit codes and machine-readable output."""

import shlex
from pathlib import Path
from typing import Literal

from ..expect import Json, json_lines, until
from ..sandbox import ANY_PORT, Sandbox, Server
from ..web import http

# How much of the output counts: all of it; the names and types of its JSON fields; or nothing, as it is for people.
Compare = Literal["output", "shape", "code"]
STORAGE = "--area-limit 64MiB --segment 8MiB"
# Fields whose values differ between two runs of one program, or are for people. Only their types count.
VOLATILE = {"id", "cluster", "time", "first_time", "last_time", "detail", "next_step"}


def shape(value: Json) -> Json:
    if isinstance(value, dict):
        return {key: shape(field) for key, field in value.items()}
    if isinstance(value, list):
        return [shape(element) for element in value[:1]]
    return "number" if type(value) in (int, float) else type(value).__name__


def stable(value: Json) -> Json:
    if isinstance(value, dict):
        return {key: shape(field) if key in VOLATILE else stable(field) for key, field in value.items()}
    return [stable(element) for element in value] if isinstance(value, list) else value


class Transcript:
    def __init__(self, program: Path, sandbox: Sandbox) -> None:
        self.program = program
        self.sandbox = sandbox
        # No line may reach a cluster at the default address.
        self.env = {"FLEXLOG_CLUSTER": ANY_PORT}
        self.results: dict[str, Json] = {}

    def start(self, line: str) -> Server:
        # The default depends on the machine, and the first release has no such option.
        return self.sandbox.start(self.program, *shlex.split(line), env={"FLEXLOG_SHARDS": "1"})

    def up(self, options: str = "") -> Server:
        """Starts a new single-process cluster, which the following lines use."""
        server = self.start(f"up --dir data-{len(self.sandbox.servers)} --listen {ANY_PORT} {STORAGE} {options}")
        self.env["FLEXLOG_CLUSTER"] = server.wait_for(r"^ready (\S+)")
        return server

    def wait_until(self, line: str) -> None:
        until(line, lambda: self.sandbox.try_run(self.program, *shlex.split(line), env=self.env).returncode == 0)

    def run(self, line: str, stdin: str = "", compare: Compare = "output") -> None:
        words = shlex.split(line, comments=True)
        done = self.sandbox.try_run(self.program, *words, stdin=stdin, env=self.env)
        output: Json = done.stdout
        if "--json" in words:
            output = json_lines(output)
        self.record(line, done.returncode, output, compare)

    def request(self, url: str, line: str, body: Json = None, compare: Compare = "output", **headers: str) -> None:
        method, path = shlex.split(line, comments=True)
        response = http(method, url + path, body, **headers)
        self.record(line, response.status, response.body, compare)

    def record(self, line: str, code: int, output: Json, compare: Compare) -> None:
        if line in self.results:
            raise ValueError(f"'{line}' runs twice in a script: tell the two apart with a # comment")
        self.results[line] = {"code": code}
        if compare != "code":
            self.results[line]["output"] = shape(output) if compare == "shape" else stable(output)
