"""The fixtures of functions: unfinished calls, their stores, idempotency keys and promises."""

import sys

from ..context import Context
from ..expect import Json, same, until
from ..layers import Worker
from ..log import start_log
from ..sandbox import ANY_PORT, Sandbox
from ..servers import restore_postgres, restore_valkey
from ..web import http, ok
from . import PROGRAMS


def start_worker(context: Context, sandbox: Sandbox, *storage: str) -> Worker:
    """A worker with the functions of `programs/handler.py`."""
    handler = sandbox.start(sys.executable, PROGRAMS / "handler.py").wait_for()
    plain = "transfer", "tour", "nap", "peek", "poke", "fickle"
    flags = [f"--function={name}={handler}/{name}" for name in plain]
    flags += [f"--keyed=account.{name}={handler}/{name}" for name in ("add", "hold")]
    return Worker(context, sandbox, *storage, *flags)


def check_calls_resume(worker: Worker, expected: Json) -> None:
    calls = expected["calls"]
    same("a sleep that was due", (200, ["woke", True]), worker.result(calls["due"]))
    waiting = {call["id"]: call for call in worker.admin("ls")}
    same("unfinished calls", {call: was for call, was in expected["waiting"].items() if call != calls["due"]}, waiting)
    same("stuck calls", [calls["stuck"]], [call["id"] for call in worker.admin("ls", "--stuck")])
    worker.admin("show", calls["pinned"])
    for cell, value in expected["cells"].items():
        table, key = cell.split("/")[:2]
        same(cell, value, worker.call("peek", {"table": table, "key": key}))
    for name, balance in ("pinned", 70), ("sleeping", 29):
        worker.admin("cancel", calls[name])
        same(f"the {name} call, cancelled", (200, ["undone", True, balance]), worker.result(calls[name]))
    worker.admin("kill", calls["holder"])
    same("the call that waited for a key", (200, 9), worker.result(calls["queued"]))
    worker.admin("cancel", calls["delayed"])
    same("the delayed call, cancelled", 409, worker.result(calls["delayed"])[0])
    worker.call("poke", {"table": "mended", "key": "fickle", "value": 1})
    worker.admin("retry", calls["stuck"], "--from", 0)
    until("the stuck call is repaired", lambda: worker.result(calls["stuck"]) == (200, "mended"))
    same("every operation of the handler protocol", [{"ä": [1, None]}, None, 2, True, None], worker.call("tour", None))


def functions(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "functions")
    worker = start_worker(context, sandbox, "--data", "data")
    check_calls_resume(worker, expected)
    worker.admin("check", 1)
    worker.admin("switch", "seen", "log-writes")
    same("a table after a switch", {"of": "mïa"}, worker.call("peek", {"table": "seen", "key": "mïa"}))


def worker_with_store(context: Context, sandbox: Sandbox, store: str) -> Worker:
    log = start_log(sandbox, context.flexlog, "data")
    return start_worker(context, sandbox, "--cluster", log.address, "--store", store, "--application", "bank")


def functions_postgres(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "functions-postgres")
    check_calls_resume(worker_with_store(context, sandbox, restore_postgres(sandbox, "store.sql")), expected)


def functions_valkey(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "functions-valkey")
    check_calls_resume(worker_with_store(context, sandbox, restore_valkey(sandbox)), expected)


def functions_keys(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "functions-keys")
    worker = start_worker(context, sandbox, "--data", "data")
    same("a retry", 5, worker.call("account.add/ann", 5, Idempotency_Key="one"))
    failed = http("POST", f"{worker.url}/account.add/ann", -6, Idempotency_Key="two")
    same("a retry of a failure", (422, {"error": "too little money"}), (failed.status, failed.body))
    same("a retry", 2, worker.call("transfer", {"from": "ann", "to": "bob", "amount": 2}, Idempotency_Key="three"))
    same("a result by its id", (200, 2), worker.result(expected["transfer"]))
    same("the balances", [10, 2], [worker.call(f"account.add/{who}", 0) for who in ("ann", "bob")])


def functions_promises(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "functions-promises")
    if context.rust:
        url = "http://" + sandbox.start(context.rust / "released-functions", "data", ANY_PORT).wait_for()
        for who, stored in expected.items():
            ok("POST", f"{url}/promises/{stored['promise']}", {"done": "agrees"})
            result = ok("GET", f"{url}/calls/{stored['call']}")
            same("a call that waited for a promise", f"{who} agrees with 7, same draws: true", result)
        return
    # Only Rust functions make promises. Without that program the calls exist but cannot finish.
    worker = start_worker(context, sandbox, "--data", "data")
    for who, stored in expected.items():
        same("a call", {"input": f'"{who}"', "result": None}, worker.admin("show", stored["call"]))
        same("its promise", stored["promise"], worker.call("peek", {"table": "promises", "key": who}))
        ok("POST", f"{worker.url}/promises/{stored['promise']}", {"done": "agrees"})
