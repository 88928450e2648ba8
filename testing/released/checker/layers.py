"""Starts and calls the programs of functions, the edge and the cache."""

import json
from pathlib import Path

from .context import Context
from .expect import Broken, Json, Missing, until
from .sandbox import ANY_PORT, Env, Sandbox, Word
from .servers import free_port
from .web import http, ok


class Worker:
    """`flexlog-functions serve`."""

    def __init__(self, context: Context, sandbox: Sandbox, *flags: str, env: Env | None = None) -> None:
        self.program = context.functions
        self.sandbox = sandbox
        try:
            self.address = sandbox.start(self.program, "serve", "--listen", ANY_PORT, *flags, env=env).wait_for()
        except Broken as error:
            if "no such store" in str(error):
                raise Missing("flexlog-functions with the features postgres and valkey") from None
            raise
        self.url = f"http://{self.address}"

    def call(self, path: str, value: Json, **headers: str) -> Json:
        return ok("POST", f"{self.url}/{path}", json.dumps(value).encode(), **headers)

    def result(self, call: str) -> tuple[int, Json]:
        return http("GET", f"{self.url}/calls/{call}")[:2]

    def admin(self, *words: Word) -> Json:
        return json.loads(self.sandbox.run(self.program, "--worker", self.address, "--json", *words) or "null")


class Dev:
    """`flexlog-edge dev`. It deploys to a new domain, so that the stored domains run their stored modules."""

    def __init__(self, context: Context, sandbox: Sandbox, module: Path) -> None:
        metrics = f"127.0.0.1:{free_port()}"
        flags = ["--domain", "fresh", "--dir", "data", "--edges", "1"]
        flags += ["--listen", ANY_PORT, "--primary", ANY_PORT, "--metrics", metrics]
        server = sandbox.start(context.edge, "dev", module, *flags)
        self.program = context.edge
        self.sandbox = sandbox
        self.url = f"http://{server.wait_for()}"
        self.primary = server.wait_for(r"^primary (\S+)")
        self.metrics_url = f"http://{metrics}"

    def admin(self, *words: str, code: int = 0) -> str:
        return self.sandbox.run(self.program, *words, "--primary", self.primary, code=code)


def wait_for_site(url: str) -> None:
    health = url.replace("ws:", "http:").replace("/cache", "/health")
    until("the site serves", lambda: http("GET", health).status == 200)


def start_site(context: Context, sandbox: Sandbox, cluster: str, metrics: str = ANY_PORT) -> str:
    """Returns the site's URL once it serves."""
    flags = "--cluster", cluster, "--key", "key", "--listen", ANY_PORT, "--metrics", metrics
    url = sandbox.start(context.site, "up", *flags).wait_for()
    wait_for_site(url)
    return url
