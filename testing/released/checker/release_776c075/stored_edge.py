"""The edge's fixtures: stored modules, data and idempotency keys."""

import json

from ..context import Context
from ..expect import same
from ..layers import Dev
from ..sandbox import Sandbox
from ..web import http, ok
from . import PROGRAMS


def edge(context: Context, sandbox: Sandbox) -> None:
    values = context.unpack(sandbox, "edge")["values"]
    dev = Dev(context, sandbox, PROGRAMS / "hotel.wasm")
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


def edge_keys(context: Context, sandbox: Sandbox) -> None:
    booking = context.unpack(sandbox, "edge-keys")["code"]
    dev = Dev(context, sandbox, PROGRAMS / "hotel.wasm")
    same("a retry", booking, ok("POST", f"{dev.url}/hotel/book/7/0101", Idempotency_Key="a key of sixteen bytes"))
    same("the room", {"free": 4, "codes": [booking]}, ok("GET", f"{dev.url}/hotel/room/7/0101"))
