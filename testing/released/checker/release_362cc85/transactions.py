"""The fixtures of Kafka's transactions, in a cluster and in its backup."""

from ..context import Context
from ..expect import Json, same, until
from ..kafka import Kafka, check_refused
from ..log import ALONE, Client
from ..nodes import open_cluster
from ..sandbox import ANY_PORT, Sandbox
from .colors import restore

INVALID_PRODUCER_EPOCH = 47


def check_topics(client: Client, kafka: Kafka, expected: Json) -> None:
    for topic, settings in expected["settings"].items():
        same(f"{topic}, committed", expected["committed"][topic], kafka.read_all(topic, committed=True))
        same(f"{topic}, uncommitted", expected["uncommitted"][topic], kafka.read_all(topic))
        same(f"the settings of {topic}", settings, kafka.settings(topic))
        same(f"the id of {topic}", expected["ids"][topic], kafka.topic_id(topic))
    zipped = [client.digest(f"shop.zipped{suffix}", "--committed") for suffix in ("", "/1", "/2", "/3")]
    same("compressed records", expected["zipped"], zipped)
    same("their codecs", expected["codecs"], [kafka.codec("shop.zipped", partition) for partition in range(3)])
    listed = sorted(client.json("transaction", "list", "--all"), key=lambda line: line["id"])
    same("the transactions", expected["transactions"], listed)
    kafka.produce("shop.orders", 0, expected["batch"])
    same("a retry of deleted records is not stored", [[]], kafka.read_all("shop.orders"))
    kafka.produce("shop.orders", 0, expected["batch"] | {"sequence": 4})
    same("the producer's next batch", 2, len(kafka.read("shop.orders", 0)))


def check_transactions_resume(kafka: Kafka, expected: Json) -> None:
    """The stored producer of `shop.first` continues and commits. That of `shop.second` is fenced."""
    names = "shop.first", "shop.second"

    def offsets() -> list[int]:
        return [kafka.committed(f"{name}-group", "shop.spared", 0)[0] for name in names]

    def values_of_a() -> list[str]:
        return [value for _, _, key, value, _ in kafka.read("shop.table", 0) if key == "a"]

    same("the offsets, without the pending ones", [1, -1], offsets())
    first, second = (expected["producers"][name] for name in names)
    batch = {"records": [["d", "new", []]], "producer": first, "sequence": expected["next sequence"]}
    kafka.produce("shop.parcels", 0, batch, "shop.first")
    kafka.end("shop.first", first, commit=True)
    kafka.new_producer("shop.second")
    check_refused("the fenced producer", INVALID_PRODUCER_EPOCH, lambda: kafka.end("shop.second", second, commit=True))
    same("the offsets afterwards", [2, -1], offsets())
    stored = expected["uncommitted"]["shop.parcels"]
    found = kafka.read_all("shop.parcels", committed=True)
    same("the new record", "new", found[0].pop()[3])
    same("the records afterwards", [[it for it in partition if "doomed" not in it[3]] for partition in stored], found)
    until("compaction continues", lambda: values_of_a() == ["open by shop.first"])
    same("the records that compaction spares", expected["committed"]["shop.spared"], kafka.read_all("shop.spared"))


def kafka(context: Context, sandbox: Sandbox) -> None:
    for fixture in "kafka-killed", "kafka":
        expected = context.unpack(sandbox, fixture)
        cluster = open_cluster(context, sandbox, fixture, 25220, kafka=True)
        client = Kafka(cluster.brokers, sandbox.token("shop.token"))
        check_topics(cluster.client, client, expected)
        check_transactions_resume(client, expected)
        sandbox.kill_servers()


def kafka_backup(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "kafka-killed")
    log = restore(context, sandbox, 1, *ALONE, "--kafka", ANY_PORT)
    client = Kafka([log.broker()])
    check_topics(log.client, client, expected)
    check_transactions_resume(client, expected)
