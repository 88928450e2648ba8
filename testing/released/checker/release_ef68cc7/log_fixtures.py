"""The log's fixtures: compression, tag journals, released tags, compaction, finalizing and recovery."""

import json
import shutil

from ..context import Context
from ..expect import Json, json_lines, same, until
from ..log import Client, check_colors, last_number, start_log
from ..nodes import Cluster, check_sound, open_cluster
from ..release_fdda944.stored_nodes import check_backups
from ..sandbox import Sandbox
from ..web import ok

# The first and the last of the tags that fill a journal.
RELEASED_TAG = f"{0:064}"
JOURNALED_TAG = f"{7679:064}"


def table(client: Client, color: str) -> list[str]:
    """The records of a compacted color, as `KEY=VALUE`, or only the key for a tombstone."""
    rows = []
    for line in client.json("read", color, "--text"):
        key, *tombstone = line.get("headers") or [{"value": ""}]
        rows.append(key["value"] if tombstone else f"{key['value']}={line['payload']}")
    return rows


def check_resumes(client: Client, url: str, expected: Json) -> None:
    """Checks the state beside the records (the tag journal, released tags and keys, policies), and appends."""
    same("a tag in the journal", expected["last of the tags"], last_number(client, "tags", JOURNALED_TAG))
    same("a tag that was not released", expected["last of kept"], last_number(client, "jobs", "kept"))
    for color, tag in ("jobs", "released"), ("tags", RELEASED_TAG):
        client.run("append", color, "--tag", tag, "--if-none", tag, stdin="again\n")
    forgotten = client.json("forget", "jobs", "kept", "--keep-records")
    same("releasing a tag", [{"forgotten": 1}], forgotten)

    payments = f"{url}/v1/colors/payments/records"
    bearer = client.sandbox.bearer("secret")
    same("a retry", expected["kept key"], ok("POST", payments, b"EUR 20", Idempotency_Key="kept", **bearer))
    appended = ok("POST", payments, b"EUR 10", Idempotency_Key="expired", **bearer)
    same("an expired key appends", True, appended != expected["expired key"])

    # The first backup has no compacted colors.
    if any(color["name"] == "users" for color in client.json("colors")):
        others = [row for row in table(client, "users") if not row.startswith(("u3=", "u4="))]
        client.run("append", "users", "--record-key", "u3", stdin="".join(f"{count}\n" for count in range(50)))
        client.run("append", "users", "--tombstones", stdin="u4\n")
        until("compaction continues", lambda: table(client, "users") == [*others, "u3=49", "u4"])


def serve(context: Context, sandbox: Sandbox) -> None:
    for fixture in "serve-killed", "serve":
        expected = context.unpack(sandbox, fixture)
        cluster = open_cluster(context, sandbox, fixture, 26210)
        check_colors(fixture, cluster.client, expected["log"])
        cluster.nodes[1].kill()
        check_resumes(cluster.client, cluster.urls[0], expected)
        sandbox.kill_servers()


def backup(context: Context, sandbox: Sandbox) -> None:
    check_backups(context, sandbox, check_resumes)


def upgraded(context: Context, sandbox: Sandbox) -> None:
    """A cluster that the release had not finalized has compaction from its first start on."""
    archive = "--archive", sandbox.dir / "archive"
    for fixture in "finalized", "unfinalized":
        expected = context.unpack(sandbox, fixture)
        check_sound(context, sandbox, fixture, "data", *archive)
        client = start_log(sandbox, context.flexlog, "data", *archive).client
        check_colors(fixture, client, expected["log"])
        if fixture == "finalized":
            same("a tag in the journal", expected["last of the tags"], last_number(client, "tags", JOURNALED_TAG))
        client.run("color", "create", "table", "--compact")
        same("finalize", [{"finalized": True}], client.json("cluster", "finalize", "--yes"))
        sandbox.kill_servers()


def tag_files(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "tag-files")["found"]
    check_sound(context, sandbox, "tag-files", "data")
    client = start_log(sandbox, context.flexlog, "data").client
    for tag in "all", "n0", "n7", "n15", "none":
        same(f"the tag {tag}", expected[tag], client.digest("needles", "--tag", tag))
    for color in "users", "aging-0", "aging-59":
        same(color, expected[color], client.digest(color))
    client.run("append", "needles", "--tag", "none", stdin="new\n")
    same("a new tag", "new\n", client.run("read", "needles", "--tag", "none"))


def recovered(context: Context, sandbox: Sandbox) -> None:
    """The cluster is healthy only after the diverged store is removed."""
    expected = context.unpack(sandbox, "recovered")
    cluster = Cluster(context, sandbox, 26230, kafka=False)
    client = cluster.client
    for node in cluster.nodes:
        node.wait_for()
    check_colors("recovered", client, expected["log"])
    same("a diverged store", expected["its records"], json_lines(client.run("inspect", "--records", expected["kept"])))
    until("its alarm", lambda: "diverged-replica" in json.dumps(client.json("status")[0].get("alarms")))
    for folder in sandbox.dir.glob("data/*/diverged-*"):
        shutil.rmtree(folder)
    client.wait_until_healthy()
    cluster.nodes[0].kill()
    client.run("append", "orders", stdin="new\n")
    same("the records", "before\nafter\nnew\n", client.run("read", "orders"))


def bounds(context: Context, sandbox: Sandbox) -> None:
    """The release did not trim records from before a bound. They stay until as many bytes follow, or it changes."""
    expected = context.unpack(sandbox, "bounds")
    client = open_cluster(context, sandbox, "bounds", 26270).client
    check_colors("bounds", client, expected["log"])

    def count(color: str) -> Json:
        return client.json("info", color)[0]["count"]

    for color, records in ("slow", 49), ("busy", 50):
        client.run("append", color, stdin=f"{0:1000}\n" * records)
    until("appends push the old records out", lambda: count("busy") == 50)
    client.run("color", "set", "changed", "--max-bytes", "60kB")
    until("a new bound acts", lambda: count("changed") == 60)
    same("the other colors", [500, 549], [count("idle"), count("slow")])
