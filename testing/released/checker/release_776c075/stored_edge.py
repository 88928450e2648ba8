"""The edge's fixtures: stored modules, data and idempotency keys."""

import contextlib
import json

from . import PROGRAMS
from .context import Context
from .expect import Broken, same, until
from .names import released
from .sandbox import ANY_PORT, Sandbox
from .web import http, ok


class Dev:
    """`flexlog-edge dev`. It deploys to a new domain, so that the stored domains run their stored modules."""

    def __init__(self, context: Context, sandbox: Sandbox, metrics_port: int) -> None:
        metrics = f"127.0.0.1:{metrics_port}"
        flags = ["--domain", "fresh", "--dir", "data", "--edges", "1"]
        flags += ["--listen", ANY_PORT, "--primary", ANY_PORT, "--metrics", metrics]
        server = sandbox.start(context.edge, "dev", PROGRAMS / "hotel.wasm", *flags)
        self.program = context.edge
        self.sandbox = sandbox
        self.url = f"http://{server.wait_for()}"
        self.primary = server.wait_for(r"^primary (\S+)")
        self.metrics_url = f"http://{metrics}"

    def admin(self, *words: str, code: int = 0) -> str:
        return self.sandbox.run(self.program, *words, "--primary", self.primary, code=code)


def scrape(context: Context, url: str) -> None:
    """Some gauges appear only after a timer. Those that never do are reported with all other names."""
    expected = {line for line in released("metrics.txt") if line.startswith("flexlog_edge_")}

    def is_complete() -> bool:
        context.names.scrape(url)
        return expected <= context.names.metrics

    context.names.scrape(url)
    with contextlib.suppress(Broken):
        until("all metrics appear", is_complete)


def edge(context: Context, sandbox: Sandbox) -> None:
    values = sandbox.unpack("edge")["values"]
    dev = Dev(context, sandbox, 27160)
    for name, value in values.items():
        text = value if isinstance(value, str) else value["repeat"][0] * value["repeat"][1]
        same(name, text, dev.admin("get", *name.split(" ")).rstrip("\n"))
    dev.admin("get", "hotel", "deleted", code=1)
    booking = json.loads(values["hotel room/7/0101"])["codes"][0]
    same("a stored module", "cancelled", ok("POST", f"{dev.url}/hotel/cancel/7/0101/{booking}"))
    same("a module with every import", "stored", ok("POST", f"{dev.url}/imports/swap/arg?name=value", b"body"))
    dev.admin("get", "imports", "a", code=1)
    stored_input = dev.admin("get", "imports", "b").rstrip("\n")
    head = "\4\0\0\0POST\1\0\0\0\3\0\0\0arg\2\0\0\0\4\0\0\0name\5\0\0\0value"
    same("a module's input", (head, True), (stored_input[: len(head)], stored_input.endswith("\4\0\0\0body")))
    dev.admin("put", "fresh", "room/1/1", '{"free":1,"codes":[]}')
    same("a newly deployed module", [200, 409], [http("POST", f"{dev.url}/fresh/book/1/1").status for _ in range(2)])
    dev.admin("status")
    scrape(context, dev.metrics_url)


def edge_keys(context: Context, sandbox: Sandbox) -> None:
    booking = sandbox.unpack("edge-keys")["code"]
    dev = Dev(context, sandbox, 27161)
    same("a retry", booking, ok("POST", f"{dev.url}/hotel/book/7/0101", Idempotency_Key="a key of sixteen bytes"))
    same("the room", {"free": 4, "codes": [booking]}, ok("GET", f"{dev.url}/hotel/room/7/0101"))
