"""The fixtures of functions, the cache and the edge."""

import json
import time

from ..browser import send_indexeddb
from ..context import Context
from ..expect import Json, json_lines, same, until
from ..handlers import SIGNING, start_handlers
from ..layers import Dev, Worker, start_site
from ..log import start_log
from ..packages import node_command
from ..release_776c075.stored_functions import start_worker
from ..sandbox import Sandbox
from ..web import http, ok
from . import PROGRAMS

PROGRESS_FIELDS = "last_tick next_tick calls skipped in_flight lag_records lag_seconds problem unfinished"
DAY_SECONDS = 86400


def without_progress(value: Json, *more_fields: str) -> Json:
    if isinstance(value, dict):
        omitted = *PROGRESS_FIELDS.split(), *more_fields
        return {key: without_progress(inner, *more_fields) for key, inner in value.items() if key not in omitted}
    return [without_progress(inner, *more_fields) for inner in value] if isinstance(value, list) else value


def check_calls_resume(worker: Worker, expected: Json) -> None:
    def notes() -> Json:
        return worker.call("python.notes", None)

    def resolve(name: str, value: str) -> None:
        promise = until(f"{name} has a promise", lambda: notes().get(f"promise/{name}"))
        ok("POST", f"{worker.url}/promises/{promise}", {"done": value})

    same("the table", expected["notes"], notes())
    for kind, settings in expected["settings"].items():
        same(kind, without_progress(settings), ok("GET", f"{worker.url}/_/{kind}"))
    for call, key in expected["keys"].items():
        same("the idempotency key of a retried effect", (200, key), worker.result(call))
    for name, call in expected["calls"].items():
        resolve(name, "yes")
        same(name, (200, ["yes", notes()[f"seen/{name}"], 6]), worker.result(call))
    charges = (worker.sandbox.dir / "charges").read_text().split()
    same("the effects that ran", ["python-queued", "typescript-queued"], sorted(charges))

    ok("POST", f"{worker.url}/promises/{expected['notes']['promise/consumer']}", {"done": "go"})
    worker.call("typescript.pay", ["7"])
    until("the consumers continue", lambda: "7" in (seen := notes())["till"] and seen["sum/orders"] >= 6)
    earlier_tick = max(expected["tick"], (time.time() - DAY_SECONDS) * 1000)
    until("the latest missed tick", lambda: notes()["tick/daily"] > earlier_tick)
    same("the consumed records", {"till": "1 2 3 wait 4 5 6 7 ", "sum/orders": 6}, notes())


def functions(context: Context, sandbox: Sandbox) -> None:
    # The stored effects are retried until this file exists.
    (sandbox.dir / "open").touch()
    (sandbox.dir / "charges").write_text("")
    expected = context.unpack(sandbox, "functions")
    start_handlers(context, sandbox, "shop", 27240)
    check_calls_resume(Worker(context, sandbox, "--data", "data", env=SIGNING), expected)


def functions_history(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "functions-history")
    worker = start_worker(context, sandbox, "--data", "data")
    same("ended calls", expected["ended"], ok("GET", f"{worker.url}/_/ended?until=2100-01-01T00:00:00Z")["calls"])
    same("a retry", 5, worker.call("account.add/ann", 5, Idempotency_Key="one"))


def without_texts(export: str) -> list[Json]:
    """A site may merge a text's updates."""
    return [line | {"text": "text" in line} for line in json_lines(export)]


def cache(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "cache")
    cluster = "--cluster", start_log(sandbox, context.flexlog, "data", listen="127.0.0.1:27250").address
    export = sandbox.run(context.site, "export", "/", *cluster)
    same("the export", without_texts((sandbox.dir / "export.jsonl").read_text()), without_texts(export))
    url = start_site(context, sandbox, cluster[1])

    def run(step: str) -> str:
        return sandbox.run(*node_command(context, "cache.mjs"), step, url, expected["token"])

    same("the objects", expected["objects"], json.loads(run("show")))
    run("send")
    d, a, between, b = expected["objects"]["snapshot/"]["list"]
    sent = {
        "snapshot/": {"names": ["snapshot/list", "snapshot/text"], "list": [a, between, {"value": "offline"}, b, d]},
        "created/": {"list": [{"value": "new"}]},
    }
    same("a disk's writes", sent, json.loads(run("show")))
    send_indexeddb(context, sandbox, url, expected["token"])


def edge(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "edge")
    dev = Dev(context, sandbox, PROGRAMS / "board.wasm")
    due = until("an alarm fires", lambda: ok("GET", f"{dev.url}/board/notes/due")["notes"])
    same("an expired key and a due alarm", [["note/due/fired", "once"]], due)
    ok("DELETE", f"{dev.url}/board/pin/due/fired")
    dev.admin("import", "again", "export.jsonl")
    entries = json_lines((sandbox.dir / "export.jsonl").read_text())[1:-1]
    for domain in "board", "imported", "again":
        same(f"a listing of {domain}", expected["notes"], ok("GET", f"{dev.url}/{domain}/notes/lobby"))
        same(f"the alarms of {domain}", expected["alarms"], json_lines(dev.admin("alarms", domain, "--json")))
        same(f"the export of {domain}", entries, json_lines(dev.admin("export", domain))[1:-1])
    seen = {"path": "/fresh/inspect/a%2Fb", "query": "tag=1&tag=2", "tags": ["1", "2"], "client": "127.0.0.1"}
    same("a request", seen, ok("GET", f"{dev.url}/fresh/inspect/a%2Fb?tag=1&tag=2"))
    alarm = f"{dev.url}/board/schedule/lobby/checkpoint-alarm"
    same("an alarm, and its cancellation", [{"text": "in a century"}, None], [ok("GET", alarm), ok("DELETE", alarm)])
    dev.admin("rollback", "board")
    dev.admin("put", "board", "a", "stored")
    same("the earlier module", "stored", ok("POST", f"{dev.url}/board/swap"))


def edge_keys(context: Context, sandbox: Sandbox) -> None:
    receipt = context.unpack(sandbox, "edge-keys")["receipt"]
    dev = Dev(context, sandbox, PROGRAMS / "board.wasm")
    url = f"{dev.url}/board/pin/lobby/1?b=2&a=1"
    key = "a key of sixteen bytes"
    same("a retry", receipt, ok("POST", url, b"hello", Idempotency_Key=key, Cookie="ann", X_Request_Id="2"))
    same("another caller", 422, http("POST", url, b"hello", Idempotency_Key=key, Cookie="bob").status)
