"""The fixtures of the layers: signals and state in the log, texts on a cache's disk, and the edge's named callers."""

import json
import shutil

from ..context import Context
from ..expect import Json, json_lines, kept, same, until
from ..handlers import SIGNING, start_handlers
from ..kafka import Kafka
from ..layers import Dev, Worker, start_site
from ..log import Log, start_log
from ..packages import node_command
from ..release_fdda944.stored_layers import without_progress
from ..sandbox import ANY_PORT, Sandbox
from ..web import http, ok


def notes(worker: Worker) -> Json:
    return worker.call("python.notes", None)


def check_calls_resume(worker: Worker, expected: Json) -> None:
    same("the table", expected["notes"], notes(worker))
    same("the large table", expected["large"], worker.call("python.large", None))
    for key, call in expected["calls"].items():
        refusal = http("POST", f"{worker.url}/calls/{call}/signals/early", "other")
        same("another value for a signal", 409, refusal.status)
        language = key.split("-")[0]
        same("a signal by key", {"id": call}, worker.call(f"{language}.review/{key}/signals/late", "yes"))
        same(key, (200, ["yes", "ä🚀", expected["notes"][f"seen/{key}"]]), worker.result(call))
    same("an effect ran again", False, (worker.sandbox.dir / "effects").exists())


def check_consumer_resumes(worker: Worker, log: Log, expected: Json) -> None:
    def has_consumed() -> bool:
        seen = notes(worker)
        return "deleted" in seen["orders/0/ann"] and "2" in seen["orders/1/bob"]

    consumers = without_progress(expected["consumers"], "next")
    same("the consumer", consumers, ok("GET", f"{worker.url}/_/consumers"))
    worker.call("python.apply/ann/signals/go", None)
    Kafka([log.broker()]).produce("orders", 1, {"records": [["bob", "2", []]]})
    until("the consumer continues", has_consumed)
    same("the consumed records", {"orders/0/ann": "1 wait 2 deleted ", "orders/1/bob": "1h 2 "}, notes(worker))
    until("a new dead letter", lambda: len(log.client.json("read", "orders.dead")) > 1)
    letters = log.client.json("read", "orders.dead")
    same("the dead letters", [*expected["dead"], {"payload": letters[0]["payload"]}], letters)
    kept("their headers", *([header["name"] for header in letter["headers"]] for letter in letters))


def check_application(context: Context, sandbox: Sandbox, fixture: str, is_restored: bool) -> None:
    expected = context.unpack(sandbox, fixture)
    folder = "restored" if is_restored else "data"
    log = start_log(sandbox, context.flexlog, folder, "--shards", 1, "--replicas", 1, "--kafka", ANY_PORT)
    if is_restored:
        shutil.rmtree(sandbox.dir / "state-cache")
        log.client.run("restore", "backup")
    start_handlers(context, sandbox, "desk", 26240)
    flags = "--cluster", log.address, "--application", "desk", "--cache", "state-cache"
    worker = Worker(context, sandbox, *flags, env=SIGNING)
    check_calls_resume(worker, expected)
    check_consumer_resumes(worker, log, expected)
    sandbox.kill_servers()


def functions(context: Context, sandbox: Sandbox) -> None:
    """The stored calls end, also after a restore without the cache."""
    for fixture, is_restored in ("functions-killed", False), ("functions", False), ("functions-killed", True):
        check_application(context, sandbox, fixture, is_restored)


def cache(context: Context, sandbox: Sandbox) -> None:
    token = context.unpack(sandbox, "cache")["token"]
    logs = [start_log(sandbox, context.flexlog, f"data/{at}", listen=f"127.0.0.1:{26250 + at}") for at in range(2)]
    urls = [start_site(context, sandbox, log.address) for log in logs]
    node = node_command(context, "cache.mjs")
    sent = json.loads(sandbox.run(*node, "send", token, *urls))
    same("a disk's typing", {"lost": [["note", ["kept ä🚀", "deleted ä🚀"]]], "note": ["kept ä🚀"]}, sent)
    same("presence", "ok\n", sandbox.run(*node, "presence", token, *urls))


def check_replies(url: str, replies: dict[str, str]) -> None:
    """Only the header `x-member` and the cookie `session` identify a caller."""
    new_key = "a key of sixteen bytes"
    new = ok("POST", url, Idempotency_Key=new_key, X_Member="ann", Cookie="session=1")
    same("new random bits", [64, False], [len(new), new in replies.values()])
    for key, reply in (replies | {new_key: new}).items():
        headers = {"Idempotency_Key": key, "X_Member": "ann", "Cookie": "ad=2; session=1"}
        same("a retry with another cookie", reply, ok("POST", url, **headers))
        for other in {"X_Member": "bob"}, {"Cookie": "session=2"}:
            same("another caller", 422, http("POST", url, **headers | other).status)


def edge(context: Context, sandbox: Sandbox) -> None:
    for fixture in "edge-killed", "edge":
        replies = context.unpack(sandbox, fixture)["replies"]
        dev = Dev(context, sandbox, context.sources / "draw.wasm")
        dev.admin("import", "imported", "export.jsonl")
        entries = json_lines((sandbox.dir / "export.jsonl").read_text())[1:-1]
        for domain in "lottery", "imported":
            same(f"the export of {domain}", entries, json_lines(dev.admin("export", domain))[1:-1])
            check_replies(f"{dev.url}/{domain}/draw", replies)
        sandbox.kill_servers()
