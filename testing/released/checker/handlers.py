"""Runs a release's functions in both SDKs."""

import sys

from .context import Context
from .packages import node_command, python_env
from .sandbox import Sandbox

SIGNING = {"FLEXLOG_SIGNING_KEY": "a key that protects nothing"}


def start_handlers(context: Context, sandbox: Sandbox, name: str, port: int) -> None:
    """Starts `NAME.mts` at `port` and `NAME.py` at the next one."""
    node = sandbox.start(*node_command(context, f"{name}.mts"), "serve", port, env=SIGNING)
    uvicorn = "-m", "uvicorn", f"{name}:app", "--host", "127.0.0.1", "--port", port + 1, "--timeout-keep-alive", 30
    sandbox.start(sys.executable, *uvicorn, env=SIGNING | python_env(context, "uvicorn")).wait_for("(Uvicorn running)")
    node.wait_for()
