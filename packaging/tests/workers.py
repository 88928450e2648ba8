"""What an operator and a caller do with the workers of the chart and of the Compose file."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from hosts import BRIDGE, Host, run


def deploy_and_call(admin: Host, workers: Sequence[Host], application: str, port: int) -> None:
    """Deploys a handler at one worker. Each must then run its function, and only for a caller with a token."""
    admin.retry("flexlog", "role", "grant", "caller", "append", f"{application}/call/")
    token = admin.retry("flexlog", "token", "create", "caller").strip()
    command = [sys.executable, str(Path(__file__).with_name("handler.py")), BRIDGE]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as handler:
        try:
            assert handler.stdout
            workers[0].run("flexlog-functions", "--worker=127.0.0.1:8081", "deploy", handler.stdout.readline().strip())
            for worker in workers:
                call = ["curl", "--silent", "-d", '"ann"', f"{worker.address}:{port}/greet"]
                assert run(*call, "--oauth2-bearer", token).strip() == '"hello ann"'
                assert run(*call, "--output", "/dev/null", "--write-out", "%{http_code}") == "401"
        finally:
            handler.kill()
