"""The stored data of the release ae97ad9."""

import hashlib
import shutil

from . import RELEASES
from .context import Context
from .expect import same
from .log import Client, check_appends, start_cluster, start_log
from .sandbox import Sandbox

FOLDER = RELEASES / "ae97ad9"


def check_colors(client: Client, expected: str) -> None:
    for line in (FOLDER / expected).read_text().splitlines():
        color, count, digest = line.split("\t")
        printed = client.run("read", color, "--json")
        same(color, [int(count), digest], [printed.count("\n"), hashlib.sha256(printed.encode()).hexdigest()])


def up(context: Context, sandbox: Sandbox) -> None:
    for fixture in "up", "up-killed":
        sandbox.extract(FOLDER / f"{fixture}.tar.zst", fixture)
        log = start_log(sandbox, context.flexlog, f"{fixture}/data")
        check_colors(log.client, "up.expected.tsv")
        check_appends(log.client, ["orders"])
        log.server.stop()
        log.client.run("verify", f"{fixture}/data")


def cluster(context: Context, sandbox: Sandbox) -> None:
    sandbox.extract(FOLDER / "cluster.tar.zst")
    shutil.copy(FOLDER / "cluster.toml", sandbox.dir)
    start_cluster(sandbox, context.flexlog, ["root", "left", "right", *(f"replica-{it}" for it in range(1, 5))])
    client = Client(sandbox, context.flexlog, "127.0.0.1:20110")
    client.wait_until_healthy()
    check_colors(client, "cluster.expected.tsv")
    check_appends(client, ["wide", "near", "plain"])
