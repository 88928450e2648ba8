"""The fixture of the Kafka API: topics, a producer and groups, in a cluster and in its backup."""

from ..context import Context
from ..expect import Json, need, same
from ..kafka import Kafka, check_refused
from ..log import start_log
from ..nodes import Cluster
from ..sandbox import ANY_PORT, Sandbox

GROUP_AUTHORIZATION_FAILED = 30
OUT_OF_ORDER_SEQUENCE_NUMBER = 45


def check_topics_resume(client: Kafka, expected: Json) -> None:
    for topic, partitions in expected["topics"].items():
        same(topic, partitions, client.read_all(topic))
        same(f"the settings of {topic}", expected["settings"][topic], client.settings(topic))
    for *place, offset, text in expected["commits"]:
        same(f"the commit of {place}", [offset, text], client.committed(*place))
    # The producer's offsets equal its sequence numbers.
    for batch in expected["batches"]:
        same("a producer's retry", batch["sequence"], client.produce("shop.orders", 0, batch))
        same("an offset by time", batch["sequence"], client.offset("shop.orders", 0, batch["timestamp"]))
    last = expected["batches"][-1]
    end = last["sequence"] + len(last["records"])
    late = last | {"sequence": end + 1}
    check_refused("a gap in its sequence", OUT_OF_ORDER_SEQUENCE_NUMBER, lambda: client.produce("shop.orders", 0, late))
    same("its next batch", end, client.produce("shop.orders", 0, last | {"sequence": end}))


def restore_topics(context: Context, sandbox: Sandbox) -> str:
    """Restores the backup into a new log, and returns the address of its broker."""
    log = start_log(sandbox, context.flexlog, "restored", "--shards", 1, "--replicas", 1, "--kafka", ANY_PORT)
    log.client.run("restore", "backup")
    return log.broker()


def kafka(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "kafka")
    cluster = Cluster(context, sandbox, 27220, kafka=True)
    cluster.client.wait_until_healthy()
    client, other = (Kafka(cluster.brokers, sandbox.token(f"{name}.token")) for name in ("shop", "other"))
    check_topics_resume(client, expected)
    same("a group's members", expected["members"], client.members("billing"))
    client.commit("billing", "shop.orders", 0, 9, member=expected["member"])
    check_refused("another's group", GROUP_AUTHORIZATION_FAILED, lambda: other.commit("idle", "shop.events", 0, 5))


def kafka_backup(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "kafka")
    broker = restore_topics(context, sandbox)
    check_topics_resume(Kafka([broker]), expected)
    if not context.only_stored:
        offsets = sandbox.run(need("kcat"), "-b", broker, "-G", "idle", "-eqf", "%o ", "shop.events")
        same("a group in librdkafka", "4 5 ", offsets)
