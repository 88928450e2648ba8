"""The fixture of the Kafka API: ids, compaction, codecs and the epochs of commits, in a cluster and in its backup."""

from ..context import Context
from ..expect import Json, same, until
from ..kafka import Kafka, check_refused
from ..nodes import Cluster
from ..release_fdda944.stored_kafka import check_topics_resume, restore_topics
from ..sandbox import Sandbox

GZIP = 1
INVALID_RECORD = 87


def check_topics(client: Kafka, expected: Json) -> None:
    same("the ids", expected["ids"], {topic: client.topic_id(topic) for topic in expected["ids"]})
    check_topics_resume(client, expected)
    same("a commit's epoch", expected["epoch"], client.committed_epoch("shop.idle", "shop.table", 0))
    same("the producers' codec", GZIP, client.codec("shop.zipped", 0))
    keyless: Json = {"records": [[None, "refused", []]]}
    check_refused("a null key", INVALID_RECORD, lambda: client.produce("shop.table", 0, keyless))
    same("the next offset", 7, client.produce("shop.table", 0, {"records": [["key 0", "new", []]] * 10}))
    # Later releases spare the newest segment, as Kafka does.
    client.configure("shop.table", "segment.ms", "1")
    until("compaction continues", lambda: [record[0] for record in client.read("shop.table", 0)] == [2, 6, 16])


def kafka(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "kafka")
    cluster = Cluster(context, sandbox, 26220, kafka=True)
    cluster.client.wait_until_healthy()
    client = Kafka(cluster.brokers, sandbox.token("shop.token"))
    check_topics(client, expected)


def kafka_backup(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "kafka")
    check_topics(Kafka([restore_topics(context, sandbox)]), expected)
