"""Runs the released client programs, and the commands whose JSON scripts read, against a new log."""

import sys

from .. import PROJECT
from ..context import Context
from ..expect import need, same
from ..log import start_log
from ..openapi import check_routes
from ..sandbox import Sandbox
from ..web import ok
from . import BUILT, PROGRAMS

COMMANDS = (
    "append a --tag t",
    "append a",
    "read a --names --times --text",
    "tail a",
    "info a",
    "colors",
    "trim a 1.0 --tag t",
    "trim a 1.0",
    "read a",
    "forget a",
    "status",
)
COLOR_COMMANDS = "create b --max-age 1d --max-bytes 1GiB", "set b --max-age 2d", "list", "delete b"


def programs(context: Context, sandbox: Sandbox) -> None:
    log = start_log(sandbox, context.flexlog, "data", "--shards", 1, "--replicas", 1)
    check_routes(context.surface / "openapi.json", ok("GET", f"{log.url}/v1/openapi.json"))
    for words in map(str.split, COMMANDS):
        context.names.record(f"flexlog {words[0]}: ", log.client.json(*words, stdin="line\n"))
    for words in map(str.split, COLOR_COMMANDS):
        context.names.record(f"flexlog color {words[0]}: ", log.client.json("color", *words))
    need("curl")
    need("jq")
    same("http.sh", "ok\n", sandbox.run("bash", PROGRAMS / "http.sh", log.url))
    if context.rust:
        arguments = {"client": [log.address], "first": [log.address], "functions": ["functions"], "edge": []}
        for name, words in arguments.items():
            same(f"{name}.rs", "ok", sandbox.run(context.rust / f"released-{name}", *words).split()[-1])
    context.names.scrape(log.url)


def python(context: Context, sandbox: Sandbox) -> None:
    """Runs `programs/client.py` with the current Python package and with the released one."""
    log = start_log(sandbox, context.flexlog, "data", "--shards", 1, "--replicas", 1)
    sandbox.pip_install("httpx", ">=0.28,<1")
    for package in PROJECT / "python/src", sandbox.extract(BUILT / "python.tar.zst", "python"):
        env = sandbox.python_env(package)
        same("client.py", "ok\n", sandbox.run(sys.executable, PROGRAMS / "client.py", log.url, env=env))
