"""The log's fixtures: batches of colors, compressed backups, and topology clusters."""

import signal

from ..context import Context
from ..expect import Json, same
from ..log import ALONE, Client, Log, check_appends, check_colors, check_recreation, last_number, sha256, start_log
from ..nodes import check_sound, open_cluster
from ..sandbox import Sandbox, Word
from ..servers import start_etcd
from ..web import ok

MANY = "many-"


def describe_many(url: str, **bearer: str) -> Json:
    """Describes the colors `many-*` by HTTP, which is cheaper than a command for each."""
    colors, after = [], MANY
    while after:
        page = ok("GET", f"{url}/v1/colors?after={after}", **bearer)
        colors += [color for color in page["colors"] if color["name"].startswith(MANY)]
        after = page["next"]
    rows = []
    for color in colors:
        page = ok("GET", f"{url}/v1/colors/{color['name']}/records", **bearer)
        records = [[record["number"], record["time"], record["data"]] for record in page["records"]]
        rows.append([color["name"], color.get("labels"), color["max_bytes"], records])
    return {"colors": len(colors), "sha256": sha256(rows), "ids": sha256([color["id"] for color in colors])}


def check_all_colors(what: str, client: Client, url: str, expected: Json) -> None:
    same(what, expected["log"], client.describe(expected["log"]["tags"], without=(MANY,)))
    same(f"{what}: {MANY}*", expected["many"], describe_many(url, **client.sandbox.bearer("secret")))


def check_resumes(client: Client, expected: Json) -> None:
    same("the last number of a trimmed tag", expected["last of done"], last_number(client, "queue", "done"))
    check_appends(client, ["bulk", "moved", "many-2", "many-30"])
    check_recreation(client, "many-3", expected["last of many-3"])


def serve(context: Context, sandbox: Sandbox) -> None:
    for fixture in "serve-killed", "serve":
        expected = context.unpack(sandbox, fixture)
        cluster = open_cluster(context, sandbox, fixture, 25210)
        check_all_colors(fixture, cluster.client, cluster.urls[0], expected)
        cluster.nodes[1].kill()
        check_resumes(cluster.client, expected)
        sandbox.kill_servers()


def restore(context: Context, sandbox: Sandbox, number: Word, *flags: Word) -> Log:
    """Verifies a backup, and restores all of it into a new log with one command."""
    verified = Client(sandbox, context.flexlog).json("backup", "backup", "--verify", "--id", number)
    same("--verify", [{"faults": []}], verified)
    log = start_log(sandbox, context.flexlog, f"restored-{number}", *flags)
    log.client.run("restore", "backup", "--id", number, timeout=300)
    return log


def backup(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "backup")
    offline = Client(sandbox, context.flexlog)
    same("the list", expected["list"], offline.json("backup", "backup", "--list"))
    for number, colors in expected["backups"].items():
        log = restore(context, sandbox, number, "--shards", 2, "--replicas", 1)
        check_all_colors(f"backup {number}", log.client, log.url, colors)
        check_resumes(log.client, expected)
    same("a further backup", [{"backup": 3}], log.client.json("backup", "backup"))
    offline.run("backup", "backup", "--keep", 1, "--of", expected["list"][0]["cluster"])
    same("--verify", [{"faults": []}], offline.json("backup", "backup", "--verify", "--id", 2))


def backup_lost(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "backup-lost")
    same("the list", expected["list"], Client(sandbox, context.flexlog).json("backup", "backup", "--list"))
    client = restore(context, sandbox, 1, *ALONE).client
    same("the intact records", expected["records"], client.json("read", "orders", "--times"))
    check_appends(client, ["orders"])


def upgraded(context: Context, sandbox: Sandbox) -> None:
    for fixture in "unfinalized", "finalized":
        expected = context.unpack(sandbox, fixture)
        check_sound(context, sandbox, fixture, "data")
        log = start_log(sandbox, context.flexlog, "data")
        check_colors(fixture, log.client, expected["log"])
        check_appends(log.client, ["bulk"])
        log.server.kill()
    for number, colors in expected["backups"].items():
        check_colors(f"backup {number}", restore(context, sandbox, number, *ALONE).client, colors)


def check_topology(context: Context, fixture: str, port: int, etcd_port: int | None = None) -> None:
    """Each fixture has a sandbox of its own, since only some have certificates and tokens."""
    with Sandbox() as sandbox:
        expected = context.unpack(sandbox, fixture)
        if etcd_port:
            start_etcd(sandbox, etcd_port)
        server = sandbox.start(context.flexlog, "cluster", "up", "cluster.toml")
        # Its children have process groups of their own, so it must end them itself.
        server.kill_signal = signal.SIGTERM
        server.wait_for(r"^(ready:)")
        files = {"FLEXLOG_CA": "certs/ca.pem", "FLEXLOG_TOKEN_FILE": "admin.token"}
        env = {variable: file for variable, file in files.items() if (sandbox.dir / file).exists()}
        client = Client(sandbox, context.flexlog, f"127.0.0.1:{port}", env)
        client.wait_until_healthy()

        check_colors(fixture, client, expected["log"])
        same("rights", expected["rights"], client.rights())
        status = client.json("status")[0]
        same("the cluster", expected["cluster"], status["cluster"])
        same("its tree", expected["tree"], {position["name"]: position["parent"] for position in status["positions"]})
        same("its shards", expected["shards"], {str(shard["shard"]): shard for shard in status["shards"]})
        same("the last number of a trimmed tag", expected["last of gone"], last_number(client, "tagged", "gone"))
        check_appends(client, [*expected["log"]["names"], "created now"])
        check_recreation(client, "deleted", expected["last of deleted"])
        if (sandbox.dir / "shop.token").exists():
            for color, code in ("tagged", 0), ("moved", 1):
                client.with_env(FLEXLOG_TOKEN_FILE="shop.token").run("read", color, code=code)


def topology_deep(context: Context, _: Sandbox) -> None:
    for fixture in "topology-deep", "topology-deep-killed":
        check_topology(context, fixture, 25300)


def topology_shared_leaf(context: Context, _: Sandbox) -> None:
    check_topology(context, "topology-shared-leaf", 25330)


def topology_voters(context: Context, _: Sandbox) -> None:
    for fixture in "topology-voters", "topology-voters-killed":
        check_topology(context, fixture, 25350)


def topology_etcd(context: Context, _: Sandbox) -> None:
    check_topology(context, "topology-etcd", 25370, etcd_port=25260)
