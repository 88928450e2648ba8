"""The fixtures of work that a kill has interrupted: a restore, a copy, atomic appends, and the ends of transactions."""

from ..context import Context
from ..expect import Json, same, until
from ..kafka import Kafka
from ..log import check_appends, check_colors, start_log
from ..nodes import check_sound, open_cluster
from ..sandbox import Sandbox
from ..web import ok


def interrupted_restore(context: Context, sandbox: Sandbox) -> None:
    """The finished colors are whole, and a second run adds the others."""
    expected = context.unpack(sandbox, "interrupted-restore")
    client = open_cluster(context, sandbox, "interrupted-restore", 25380).client
    check_colors("before the second run", client, expected["finished"])
    client.run("restore", "backup")
    check_colors("after the second run", client, expected["log"])
    check_appends(client, [*expected["log"]["names"], "created now"])


def interrupted_copy(context: Context, sandbox: Sandbox) -> None:
    """The replica that was killed while it copied joins again, and ends with the records of the others."""
    expected = context.unpack(sandbox, "interrupted-copy")
    cluster = open_cluster(context, sandbox, "interrupted-copy", 25390)
    same("the replicas", {"equal": True}, cluster.client.json("cluster", "compare")[-1])
    cluster.nodes[0].kill()
    check_colors("interrupted-copy", cluster.client, expected["log"])
    check_appends(cluster.client, expected["log"]["names"])


def abandoned_commits(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "abandoned-commits")
    check_sound(context, sandbox, "abandoned-commits", "data")
    log = start_log(sandbox, context.flexlog, "data")
    check_colors("abandoned-commits", log.client, expected["log"])
    colors = "left", "right"
    ok("POST", f"{log.url}/v1/atomic", {"parts": [{"color": color, "records": [{"data": "new"}]} for color in colors]})
    left, right = (sorted(log.client.run("read", color).splitlines()) for color in colors)
    same("each atomic append is in both colors", [left, True], [right, "new" in left])


def kafka_ending(context: Context, sandbox: Sandbox) -> None:
    """One commit and one abort are stored, but have not reached all partitions. They end without their producers."""
    expected = context.unpack(sandbox, "kafka-ending")
    cluster = open_cluster(context, sandbox, "kafka-ending", 25400, kafka=True)
    kafka = Kafka(cluster.brokers, sandbox.token("secret"))

    def states() -> Json:
        return {line["id"]: line["state"] for line in cluster.client.json("transaction", "list", "--all")}

    until("the transactions end", lambda: states() == {"committing": "CompleteCommit", "aborting": "CompleteAbort"})
    same("the committed records", expected["committed"], kafka.read_all("parcels", committed=True))
    same(
        "the offsets",
        [1, -1],
        [kafka.committed(f"{name}-group", "parcels", 0)[0] for name in ("committing", "aborting")],
    )
