"""The fixtures of the layers: the messages of functions, and a cache's deleted names."""

import json
import shutil
from functools import partial

from ..context import Context
from ..expect import Json, kept, same, until
from ..handlers import SIGNING, start_handlers
from ..layers import Worker, start_site
from ..log import ALONE, start_log
from ..packages import node_command
from ..sandbox import Sandbox
from ..web import http
from .colors import restore

LANGUAGES = "typescript", "python"
# The stored deployments have it.
HANDLER_PORT = 25240


def check_chats_resume(worker: Worker, expected: Json) -> None:
    effects = worker.sandbox.dir / "effects"
    effects.write_text("")
    same("the table", expected["notes"], worker.call("python.notes", None))
    for key, call in expected["calls"].items():
        kept(f"the warnings of {key}", expected["warnings"][key], worker.admin("show", call).get("warnings", []))
        by_key = f"{key.split('-')[0]}.chat/{key}/messages/line"
        same("a message again", {"id": call}, worker.call(by_key, "one", Idempotency_Key="1"))
        refusal = http("POST", f"{worker.url}/{by_key}", "other", Idempotency_Key="1")
        same("its key with another value", 409, refusal.status)
        worker.call(f"calls/{call}/messages/line", "four", Idempotency_Key="unread 4")
        for line in "five", "bye":
            worker.call(f"calls/{call}/messages/line", line)
        worker.call(f"calls/{call}/signals/go", None)
        same(key, (200, [f"{expected['notes'][f'said/{key}']} Ä🚀 FOUR FIVE", "ä🚀"]), worker.result(call))
    replies = [f"{key} {line}" for key in expected["calls"] for line in ("ä🚀", "four", "five")]
    same("the effects that ran", sorted(replies), sorted(effects.read_text().splitlines()))


def check_troubled_calls_resume(worker: Worker, expected: Json) -> None:
    def is_mended(call: str) -> bool:
        return worker.result(call) == (200, "FIRST")

    effects = worker.sandbox.dir / "effects"
    before = effects.read_text()
    for language in LANGUAGES:
        result = worker.result(expected["failing"][language])
        same("a failing effect's idempotency key", (200, expected["keys"][language]), result)
        stuck = expected["stuck"][language]
        same("a stuck call's stack", expected["stacks"][stuck], worker.admin("show", stuck)["stack"])
        worker.admin("retry", stuck)
        until("the stuck call is mended", partial(is_mended, stuck))
    same("the effects that ran", before, effects.read_text())


def functions(context: Context, sandbox: Sandbox) -> None:
    """The stored calls end, also after a restore without the cache."""
    # The stored effects fail until this file exists.
    (sandbox.dir / "open").touch()
    for fixture, is_restored in ("functions-killed", False), ("functions", False), ("functions-killed", True):
        expected = context.unpack(sandbox, fixture)
        if is_restored:
            shutil.rmtree(sandbox.dir / "state-cache")
        log = restore(context, sandbox, 1, *ALONE) if is_restored else start_log(sandbox, context.flexlog, "data")
        start_handlers(context, sandbox, "chat", HANDLER_PORT)
        flags = "--cluster", log.address, "--application", "chat", "--cache", "state-cache"
        worker = Worker(context, sandbox, *flags, env=SIGNING)
        check_chats_resume(worker, expected)
        check_troubled_calls_resume(worker, expected)
        sandbox.kill_servers()

    expected = context.unpack(sandbox, "functions-receipts")
    start_handlers(context, sandbox, "chat", HANDLER_PORT)
    worker = Worker(context, sandbox, "--data", "data", env=SIGNING)
    for language, call in expected.items():
        answer = worker.call(f"{language}.chat/{language}/messages/line", "one", Idempotency_Key="1")
        same("a message to an ended call, again", {"id": call["id"]}, answer)
        same("its result", (200, call["result"]), worker.result(call["id"]))
        same("a new call", 1, worker.call(f"{language}.add/new", 1))


def cache(context: Context, sandbox: Sandbox) -> None:
    token = context.unpack(sandbox, "cache")["token"]
    url = start_site(context, sandbox, start_log(sandbox, context.flexlog, "data", listen="127.0.0.1:25250").address)
    expected = {"lost": [["unsent", "unsent ä🚀"]], "texts": ["reported ä🚀", "unsent ä🚀"], "marks": 73}
    same("a disk's typing", expected, json.loads(sandbox.run(*node_command(context, "cache.mjs"), "send", url, token)))
