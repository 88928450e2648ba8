"""The log's fixtures: folders of `flexlog up`, backups, and clusters of several processes."""

from ..context import Context
from ..expect import Json, same, until
from ..log import Client, check_appends, check_colors, start_cluster, start_log
from ..sandbox import Sandbox
from ..servers import restore_etcd
from ..web import http

CLUSTER_PROCESSES = ["root", "root-standby-1", "left", "right", "replica-1", "replica-2", "replica-3", "replica-5"]


def check_resumes(client: Client, url: str, expected: Json, **bearer: str) -> None:
    """Checks the state beside the records (cursors, idempotency keys, the last numbers of tags), and appends."""
    same("the cursor", "job 4\njob 5\n", client.run("tail", "queue", "--cursor", "billing"))
    payments = f"{url}/v1/colors/payments/records"
    retry = http("POST", payments, b"EUR 20", Idempotency_Key="order-17", **bearer)
    same("a retry", [{"number": expected["payment"]}, "true"], [retry.body, retry.headers["Idempotent-Replayed"]])
    same("a key with another body", 422, http("POST", payments, b"EUR 30", Idempotency_Key="order-17", **bearer).status)
    failed = client.json("append", "trimmed", "--tag", "old", "--if-none", "old", stdin="no", code=1)
    same("the last number of a trimmed tag", [{"met": expected["last of the tag old"]}], failed)
    client.run("append", "trimmed", "--tag", "forgotten", "--if-none", "forgotten", stdin="again\n")
    check_appends(client, ["orders", "wide", "moved", "unused"])


def check_with_rights(context: Context, sandbox: Sandbox, fixture: str) -> None:
    expected = context.unpack(sandbox, fixture)
    archive = "--archive", sandbox.dir / "archive"
    offline = Client(sandbox, context.flexlog)
    same("verify", [{"sound": True}], offline.json("verify", "data", *archive))
    offline.json("inspect", "data")
    log = start_log(sandbox, context.flexlog, "data", *archive, "--ssd-limit", "10MiB")
    admin = log.client.with_env(FLEXLOG_TOKEN_FILE="admin.token")
    check_colors(fixture, admin, expected["log"])
    same("rights", expected["rights"], admin.rights())
    audit = admin.json("audit", "--last", 5000)
    same("the audit log", expected["audit"], audit[: len(expected["audit"])])
    for token, color, code in (
        ("shop.token", "shop/orders", 0),
        ("data/node.key", "orders", 0),
        ("shop.token", "orders", 1),
        ("expired.token", "shop/orders", 1),
        ("revoked.token", "shop/orders", 1),
    ):
        log.client.with_env(FLEXLOG_TOKEN_FILE=token).run("read", color, code=code)
    log.client.run("read", "kept")
    log.client.run("read", "orders", code=1)
    check_resumes(admin, log.url, expected, **sandbox.bearer("admin.token"))


def up(context: Context, sandbox: Sandbox) -> None:
    check_with_rights(context, sandbox, "up")


def up_killed(context: Context, sandbox: Sandbox) -> None:
    check_with_rights(context, sandbox, "up-killed")


def up_shards(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "up-shards")
    log = start_log(sandbox, context.flexlog, "data")
    check_colors("up-shards", log.client, expected["log"])
    check_resumes(log.client, log.url, expected)


def backup(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "backup")
    offline = Client(sandbox, context.flexlog)
    same("the list", expected["list"], offline.json("backup", "backup", "--list"))
    for number, colors in expected["backups"].items():
        verified = offline.json("backup", "backup", "--verify", "--id", number)
        same("--verify", [{"faults": []}], verified)
        log = start_log(sandbox, context.flexlog, f"data-{number}", "--shards", 2, "--replicas", 1)
        log.client.json("restore", "backup", "--id", number)
        check_colors(f"backup {number}", log.client, colors, omit=["id"])
        check_resumes(log.client, log.url, expected)
    same("a further backup", [{"backup": 4}], log.client.json("backup", "backup"))
    offline.json("backup", "backup", "--keep", 1)
    same("--verify", [{"faults": []}], offline.json("backup", "backup", "--verify"))


def check_cluster_resumes(fixture: str, client: Client, expected: Json) -> None:
    client.wait_until_healthy()
    check_colors(fixture, client, expected["log"])
    same("rights", expected["rights"], client.rights())
    check_appends(client, [*expected["log"]["names"], "created now"])


def cluster(context: Context, sandbox: Sandbox) -> None:
    client = Client(sandbox, context.flexlog, "127.0.0.1:27110", {"FLEXLOG_TOKEN_FILE": "admin.token"})
    for fixture in "cluster", "cluster-killed":
        expected = context.unpack(sandbox, fixture)
        start_cluster(sandbox, context.flexlog, CLUSTER_PROCESSES)
        check_cluster_resumes(fixture, client, expected)
        same("balance", expected["balance"], client.json("cluster", "balance"))
        until("all voters vote", lambda: client.succeeds("metadata", "status"))
        same("voters", 3, len(client.json("metadata", "status")))
        client.run("config", "check", "cluster.toml")
        sandbox.kill_servers()


def cluster_etcd(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "cluster-etcd")
    restore_etcd(sandbox, "etcd.snapshot", 27150)
    start_cluster(sandbox, context.flexlog, ["root", "replica-1", "replica-2"])
    anonymous = Client(sandbox, context.flexlog, "127.0.0.1:27130")
    client = anonymous.with_env(FLEXLOG_CERTS="certs", FLEXLOG_AS="ann")
    check_cluster_resumes("cluster-etcd", client, expected)
    anonymous.with_env(FLEXLOG_CA="certs/ca.pem", FLEXLOG_TOKEN_FILE="ann.token").run("read", "near")
    sandbox.run(context.flexlog, "cert", "issue", "ann", "--renew", "--dir", "certs")
    client.run("read", "near")
    certificates = client.json("cert", "show", "--dir", "certs")
    same("faults of certificates", {None}, {line["fault"] for line in certificates})
