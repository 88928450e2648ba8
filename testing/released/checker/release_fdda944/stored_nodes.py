"""The log's fixtures: clusters of nodes, converted folders, and backups with headers and labels."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from ..context import Context
from ..expect import Json, same
from ..log import Client, Log, check_colors, start_log
from ..sandbox import Sandbox, Word
from ..web import http, ok
from .nodes import Cluster, start_with_tls

KEYED_RECORDS = [{"data": f"part {count}", "headers": [{"name": "of", "value": "3"}]} for count in range(3)]


def check_resumes(context: Context, client: Client, url: str, expected: Json) -> None:
    """Checks the state beside the records (a batch's digest, the last numbers of tags, labels), and appends."""
    record = context.names.record
    batch = f"{url}/v1/colors/payments/batch"
    headers = {"Idempotency_Key": "order-17", **client.sandbox.bearer("secret")}
    retry = ok("POST", batch, {"records": KEYED_RECORDS}, **headers)
    same("the retry of a partly trimmed batch", expected["payment"], retry)
    same("its key with another body", 422, http("POST", batch, {"records": KEYED_RECORDS[1:]}, **headers).status)
    condition = f"t63={expected['last of t63']}"
    client.run("append", "mail", "--tag", "t63", "--if-last", condition, "--header", "to=bob", stdin="new\n")
    last = client.json("tail", "mail", "--last", 1, "--text")
    same("a new record", [{"headers": [{"name": "to", "value": "bob"}]}], record("flexlog tail: ", last))
    changed = client.json("color", "labels", "mail", "--set", "old=2", "--if-none", "old")
    same("a new label", [{"labels": {"old": "2"}}], record("flexlog color labels: ", changed))


def check_recreation(client: Client, expected: Json) -> None:
    numbers = expected["last of deleted"], client.run("append", "deleted", stdin="new\n")
    before, after = (tuple(map(int, number.split("."))) for number in numbers)
    same("a recreated color continues above its name's numbers", True, after > before)


def check_sound(context: Context, sandbox: Sandbox, fixture: str, folder: str, *flags: Word) -> None:
    """A cluster would repair one replica that it cannot read, so its folders are verified before it starts."""
    report = Client(sandbox, context.flexlog).json("verify", folder, *flags)
    same(f"{fixture}: verify {folder}", [{"sound": True}], context.names.record("flexlog verify: ", report))


def open_cluster(context: Context, sandbox: Sandbox, fixture: str, expected: Json, third: Path, port: int) -> Cluster:
    """Starts three unpacked nodes, the last with the program `third`, and reads their colors with both programs."""
    current = context.flexlog
    for index in range(3):
        check_sound(context, sandbox, fixture, f"data/n{index}")
    cluster = Cluster(context, sandbox, [current, current, third], port, kafka=False)
    cluster.client.wait_until_healthy()
    for program in {current, third}:
        check_colors(fixture, replace(cluster.client, program=program), expected["log"])
    return cluster


def serve(context: Context, sandbox: Sandbox) -> None:
    """The stopped cluster starts with one released node, as during an upgrade, and is read by both commands."""
    current = context.flexlog
    for fixture, third in ("serve-killed", current), ("serve", context.released_flexlog(sandbox) or current):
        expected = context.unpack(sandbox, fixture)
        cluster = open_cluster(context, sandbox, fixture, expected, third, 27210)
        client = cluster.client
        same("rights", expected["rights"], client.rights())
        for command, output in (
            ("node ls", [{"nodes": expected["nodes"]}]),
            ("cluster set", expected["settings"]),
            ("cluster init", [{"cluster": expected["cluster"], "created": False}]),
        ):
            same(command, output, context.names.record(f"flexlog {command}: ", client.json(*command.split())))
        for color, code in ("mail", 0), ("wide", 1):
            client.with_env(FLEXLOG_TOKEN_FILE="shop.token").run("read", color, code=code)
        if third == current:
            context.names.record("flexlog status: ", client.json("status"))
            context.names.wait_for_metrics("placement", *cluster.urls, **sandbox.bearer("secret"))
        cluster.nodes[1].kill()
        check_resumes(context, client, cluster.urls[0], expected)
        check_recreation(client, expected)
        sandbox.kill_servers()


def up(context: Context, sandbox: Sandbox) -> None:
    released = context.released_flexlog(sandbox)

    def check(what: str, expected: Json, log: Log) -> None:
        check_colors(what, log.client, expected["log"])
        if released:
            digest = replace(log.client, program=released).digest("mail")
            same(f"{what}, by the released command", digest, expected["log"]["colors"]["mail"])
        check_resumes(context, log.client, log.url, expected)
        check_recreation(log.client, expected)
        log.server.kill()

    check("converted", context.unpack(sandbox, "converted"), start_with_tls(context, sandbox))
    check("up, converted now", context.unpack(sandbox, "up"), start_with_tls(context, sandbox, "--convert"))
    check("up", context.unpack(sandbox, "up"), start_log(sandbox, context.flexlog, "data"))


def check_backups(context: Context, sandbox: Sandbox, resume: Callable[[Context, Client, str, Json], None]) -> None:
    expected = context.unpack(sandbox, "backup")
    offline = Client(sandbox, context.flexlog)
    same("the list", expected["list"], offline.json("backup", "backup", "--list"))
    for number, colors in expected["backups"].items():
        same("--verify", [{"faults": []}], offline.json("backup", "backup", "--verify", "--id", number))
        log = start_log(sandbox, context.flexlog, f"data-{number}", "--shards", 2, "--replicas", 1)
        log.client.run("restore", "backup", "--id", number)
        check_colors(f"backup {number}", log.client, colors)
        resume(context, log.client, log.url, expected)
    same("a further backup", [{"backup": 3}], log.client.json("backup", "backup"))
    offline.run("backup", "backup", "--keep", 1, "--of", expected["list"][0]["cluster"])
    same("--verify", [{"faults": []}], offline.json("backup", "backup", "--verify", "--id", 2))


def backup(context: Context, sandbox: Sandbox) -> None:
    check_backups(context, sandbox, check_resumes)
