"""Quix Streams, Faust and @platformatic/kafka on three nodes.

The applications in `streams` answer each record of `orders` in `totals`, with the sum of its key's amounts. A negative
amount deletes the key, and 0 only reads it. They get a record at least once, and recognize a repeat by its serial.
In its exactly-once mode, Quix Streams relies on transactions instead.
"""

import json
import os
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import mkdtemp

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from confluent_kafka.cimpl import NewTopic

import pipeline
from brokers import PATIENCE, kcat, three_brokers, until

PARTITIONS = 2
KEYS = [f"k{number}" for number in range(100)]
EAGER = {"min.cleanable.dirty.ratio": "0.01", "max.compaction.lag.ms": "100", "delete.retention.ms": "1000"}


class Sums:
    """An application, and the state that it must have."""

    def __init__(self, framework: str, brokers: str, admin: AdminClient) -> None:
        self.script = Path(__file__).parent / "streams" / f"{framework}_sums.py"
        self.brokers, self.admin = brokers, admin
        self.state: Counter[str] = Counter()
        self.answers: dict[int, int] = {}

    @contextmanager
    def running(self, parent: Path) -> Iterator[None]:
        """Starts it without local state, and ends it with SIGKILL."""
        folder = mkdtemp(dir=parent)
        words = [f"{os.environ['STREAMS']}/bin/python", str(self.script), self.brokers, folder]
        with subprocess.Popen(words, cwd=parent) as self.process:
            try:
                until("it takes records", lambda: Path(folder, "ready").exists() or self.process.poll() is not None)
                yield
            finally:
                self.process.kill()

    def read(self, topic: str, line: str) -> list[str]:
        return kcat(self.brokers, "-C", "-E", "-e", "-t", topic, "-f", f"{line}\n").splitlines()

    def add(self, keys: list[str], amount: int) -> None:
        """Checks the answers, and waits until the application has committed."""
        lines = ""
        for key in keys:
            self.state[key] = 0 if amount < 0 else self.state[key] + amount
            serial = len(self.answers) + 1
            self.answers[serial] = self.state[key]
            lines += f"{key}={json.dumps({'serial': serial, 'amount': amount})}\n"
        kcat(self.brokers, "-P", "-E", "-t", "orders", "-K=", "-X", "enable.idempotence=true", stdin=lines)
        ends = {int(index): int(offset) + 1 for index, offset in map(str.split, self.read("orders", "%p %o"))}
        # An older client may have cached a coordinator that is dead.
        admin = AdminClient({"bootstrap.servers": self.brokers, "log_level": 0})

        def has_committed() -> bool:
            assert self.process.poll() is None, "the application has ended"
            group = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("sums")])["sums"]
            offsets = [] if group.exception() else group.result().topic_partitions
            return {it.partition: it.offset for it in offsets if it.topic == "orders"} == ends

        def has_answered() -> bool:
            answers = {(it["serial"], it["total"]) for it in map(json.loads, self.read("totals", "%s"))}
            assert answers <= self.answers.items()
            return len(answers) == len(self.answers)

        until("the application has committed", has_committed)
        until("the application has answered", has_answered)

    def compact(self) -> None:
        """Waits until the changelog has just the last value of each live key, and no tombstone."""
        [changelog] = (name for name in self.admin.list_topics(timeout=PATIENCE).topics if "changelog" in name)
        entries = [ConfigEntry(*setting, incremental_operation=AlterConfigOpType.SET) for setting in EAGER.items()]
        resource = ConfigResource(ResourceType.TOPIC, changelog, incremental_configs=entries)
        self.admin.incremental_alter_configs([resource])[resource].result()
        live = +self.state

        def is_compacted() -> bool:
            values = self.read(changelog, "%s")
            if not all(values):
                return False
            totals = Counter(json.loads(value)[1] for value in values)
            # Each start of an idempotent producer pins its last record in each partition.
            return totals >= Counter(live.values()) and len(values) <= len(live) + 3 * PARTITIONS

        until("the changelog is compacted", is_compacted)


@pytest.mark.parametrize("framework", ["quix", "faust"])
def test_state_is_restored_from_a_compacted_changelog(tmp_path: Path, framework: str) -> None:
    with three_brokers(tmp_path) as (nodes, brokers, admin):
        for created in admin.create_topics([NewTopic(name, PARTITIONS) for name in ("orders", "totals")]).values():
            created.result()
        sums = Sums(framework, brokers, admin)
        for number, node in enumerate(nodes):
            with sums.running(tmp_path):
                sums.add(KEYS, 0)
                sums.add(KEYS[30 * number :], 1)
                sums.add(KEYS[30 * number :][:15], -1)
                # These keys are never deleted, so the pinned records hold back no tombstone.
                sums.add(KEYS[80:], 10)
                sums.compact()
            node.kill()
            node.spawn()
            until("the cluster is whole", node.is_healthy)

        nodes[0].kill()
        until("two brokers are left", lambda: len(admin.list_topics(timeout=PATIENCE).brokers) == 2)
        with sums.running(tmp_path):
            sums.add(KEYS, 0)


def test_quix_sums_exactly_once(tmp_path: Path) -> None:
    def values(serial: int) -> tuple[str, str]:
        answer = {"serial": serial, "total": serial // pipeline.KEYS + 1}
        return json.dumps({"serial": serial, "amount": 1}), json.dumps(answer, separators=(",", ":"))

    with three_brokers(tmp_path) as (nodes, brokers, _), ExitStack() as running:
        script = Path(__file__).parent / "streams/quix_sums.py"
        words = [f"{os.environ['STREAMS']}/bin/python", str(script), brokers, mkdtemp(dir=tmp_path), "exactly-once"]
        sums = pipeline.Pipeline(brokers, words, "sums", values, running)
        sums.survive_kills(nodes)
        # Without local state, the sums come from a changelog that has had aborted records.
        sums.kill_in_transaction()
        words[3] = mkdtemp(dir=tmp_path)
        sums.advance("after a restore")
        sums.finish()


@pytest.mark.parametrize("version", ["1", "2"])
def test_platformatic_consumes_two_topics_in_a_group(tmp_path: Path, version: str) -> None:
    with three_brokers(tmp_path) as (_, brokers, _):
        script = f"{os.environ['PLATFORMATIC']}/group.js"
        subprocess.run(["node", script, version, brokers], timeout=PATIENCE, check=True)
