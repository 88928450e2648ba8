"""Runs a released program of both SDKs of functions, as a handler and as a client."""

import sys
from pathlib import Path

from ..context import Context
from ..expect import need, same
from ..layers import Worker
from ..sandbox import Sandbox
from .packages import uvicorn_env

SIGNING = {"FLEXLOG_SIGNING_KEY": "a key that protects nothing"}


class Handlers:
    """`NAME.mts` at `port` and `NAME.py` at the next one, with the SDKs in `folder`."""

    def __init__(self, context: Context, sandbox: Sandbox, folder: Path, name: str, port: int) -> None:
        self.javascript = folder / f"{name}.mjs"
        self.python = context.sources / f"{name}.py"
        self.env = uvicorn_env(context, folder / "python", context.sources)
        uvicorn = "-m", "uvicorn", f"{name}:app", "--host", "127.0.0.1", "--port", port + 1, "--timeout-keep-alive", 30
        sandbox.start(need("node"), self.javascript, "serve", port, env=SIGNING).wait_for()
        sandbox.start(sys.executable, *uvicorn, env=SIGNING | self.env).wait_for("(Uvicorn running)")

    def check_clients(self, worker: Worker) -> None:
        same(self.javascript.name, "ok\n", worker.sandbox.run(need("node"), self.javascript, "tour", worker.url))
        same(self.python.name, "ok\n", worker.sandbox.run(sys.executable, self.python, worker.url, env=self.env))
