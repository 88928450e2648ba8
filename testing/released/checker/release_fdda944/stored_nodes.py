"""The log's fixtures: clusters of nodes, converted folders, and backups with headers and labels."""

from collections.abc import Callable

from ..context import Context
from ..expect import Json, same
from ..log import Client, Log, check_colors, check_recreation, start_log
from ..nodes import open_cluster, start_with_tls
from ..sandbox import Sandbox
from ..web import http, ok

KEYED_RECORDS = [{"data": f"part {count}", "headers": [{"name": "of", "value": "3"}]} for count in range(3)]


def check_resumes(client: Client, url: str, expected: Json) -> None:
    """Checks the state beside the records (a batch's digest, the last numbers of tags, labels), and appends."""
    batch = f"{url}/v1/colors/payments/batch"
    headers = {"Idempotency_Key": "order-17", **client.sandbox.bearer("secret")}
    retry = ok("POST", batch, {"records": KEYED_RECORDS}, **headers)
    same("the retry of a partly trimmed batch", expected["payment"], retry)
    same("its key with another body", 422, http("POST", batch, {"records": KEYED_RECORDS[1:]}, **headers).status)
    condition = f"t63={expected['last of t63']}"
    client.run("append", "mail", "--tag", "t63", "--if-last", condition, "--header", "to=bob", stdin="new\n")
    last = client.json("tail", "mail", "--last", 1, "--text")
    same("a new record", [{"headers": [{"name": "to", "value": "bob"}]}], last)
    changed = client.json("color", "labels", "mail", "--set", "old=2", "--if-none", "old")
    same("a new label", [{"labels": {"old": "2"}}], changed)


def serve(context: Context, sandbox: Sandbox) -> None:
    for fixture in "serve-killed", "serve":
        expected = context.unpack(sandbox, fixture)
        cluster = open_cluster(context, sandbox, fixture, 27210)
        check_colors(fixture, cluster.client, expected["log"])
        client = cluster.client
        same("rights", expected["rights"], client.rights())
        for command, output in (
            ("node ls", [{"nodes": expected["nodes"]}]),
            ("cluster set", expected["settings"]),
            ("cluster init", [{"cluster": expected["cluster"], "created": False}]),
        ):
            same(command, output, client.json(*command.split()))
        for color, code in ("mail", 0), ("wide", 1):
            client.with_env(FLEXLOG_TOKEN_FILE="shop.token").run("read", color, code=code)
        cluster.nodes[1].kill()
        check_resumes(client, cluster.urls[0], expected)
        check_recreation(client, "deleted", expected["last of deleted"])
        sandbox.kill_servers()


def up(context: Context, sandbox: Sandbox) -> None:
    def check(what: str, expected: Json, log: Log) -> None:
        check_colors(what, log.client, expected["log"])
        check_resumes(log.client, log.url, expected)
        check_recreation(log.client, "deleted", expected["last of deleted"])
        log.server.kill()

    check("converted", context.unpack(sandbox, "converted"), start_with_tls(context, sandbox))
    check("up, converted now", context.unpack(sandbox, "up"), start_with_tls(context, sandbox, "--convert"))
    check("up", context.unpack(sandbox, "up"), start_log(sandbox, context.flexlog, "data"))


def check_backups(context: Context, sandbox: Sandbox, resume: Callable[[Client, str, Json], None]) -> None:
    expected = context.unpack(sandbox, "backup")
    offline = Client(sandbox, context.flexlog)
    same("the list", expected["list"], offline.json("backup", "backup", "--list"))
    for number, colors in expected["backups"].items():
        same("--verify", [{"faults": []}], offline.json("backup", "backup", "--verify", "--id", number))
        log = start_log(sandbox, context.flexlog, f"data-{number}", "--shards", 2, "--replicas", 1)
        log.client.run("restore", "backup", "--id", number)
        check_colors(f"backup {number}", log.client, colors)
        resume(log.client, log.url, expected)
    same("a further backup", [{"backup": 3}], log.client.json("backup", "backup"))
    offline.run("backup", "backup", "--keep", 1, "--of", expected["list"][0]["cluster"])
    same("--verify", [{"faults": []}], offline.json("backup", "backup", "--verify", "--id", 2))


def backup(context: Context, sandbox: Sandbox) -> None:
    check_backups(context, sandbox, check_resumes)
