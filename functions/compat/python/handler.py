"""Serves all programs at the address in the argument."""

import importlib
import socket
import sys

import uvicorn

from support import app

THEMES = ["arguments", "clients", "inputs", "results", "tasks", "workflows"]


def main() -> None:
    for theme in THEMES:
        importlib.import_module(theme)
    host, _, port = sys.argv[1].rpartition(":")
    listener = socket.create_server((host, int(port)))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    print(f"ready {sys.argv[1]}", flush=True)
    uvicorn.Server(uvicorn.Config(app, log_level="warning", ws="none", timeout_keep_alive=30)).run([listener])


if __name__ == "__main__":
    main()
