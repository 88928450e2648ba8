"""A reader that follows a topic, and a supervisor for a transactional worker between two topics."""

import signal
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from brokers import PATIENCE, kcat, until
from nodes import Node

PARTITIONS = 3
KEYS = 12
# How many records must get through in each phase, and how far the input may be ahead.
STEP = 24
AHEAD = 48

# A key and a value.
Record = tuple[str, str]


def settings(brokers: str) -> dict[str, Any]:
    return {"bootstrap.servers": brokers, "log_level": 0, "reconnect.backoff.max.ms": 500}


def is_created(admin: AdminClient, topic: str) -> bool:
    """On a busy machine, a creation can time out with an unknown outcome."""
    error = admin.create_topics([NewTopic(topic, PARTITIONS)])[topic].exception()
    code = error.args[0].code() if error else None
    assert code in (None, KafkaError.TOPIC_ALREADY_EXISTS, KafkaError.REQUEST_TIMED_OUT), error
    return code != KafkaError.REQUEST_TIMED_OUT


class Reader:
    """Follows the partitions of a topic from their start, and keeps all that it was ever given."""

    def __init__(self, brokers: str, topic: str, partitions: int = 1, isolation: str = "read_committed") -> None:
        options = {"group.id": "check", "enable.auto.commit": False, "auto.offset.reset": "error"}
        self.consumer = Consumer(settings(brokers) | options | {"isolation.level": isolation})
        self.consumer.assign([TopicPartition(topic, index, 0) for index in range(partitions)])
        self.records: list[Record] = []
        self.offsets: list[int | None] = []

    def close(self) -> None:
        self.consumer.close()

    def poll(self) -> list[Record]:
        for message in self.consumer.consume(10_000, 0.01):
            if error := message.error():
                assert error.code() != KafkaError._AUTO_OFFSET_RESET, error
                continue
            self.records.append(((message.key() or b"").decode(), (message.value() or b"").decode()))
            self.offsets.append(message.offset())
        return self.records

    def values_up_to(self, last: str) -> list[str]:
        until(f"the record '{last}' is read", lambda: any(value == last for _, value in self.poll()))
        return [value for _, value in self.records]


def check(got: list[Record], wanted: list[Record]) -> None:
    """Each key has exactly the wanted values, in their order."""
    assert not set(got) - set(wanted), f"aborted or wrong records: {sorted(set(got) - set(wanted))}"
    assert not set(wanted) - set(got), f"lost records: {sorted(set(wanted) - set(got))}"
    assert len(got) == len(wanted), f"doubled records: {sorted({it for it in got if got.count(it) > 1})}"
    assert sorted(got, key=lambda it: it[0]) == sorted(wanted, key=lambda it: it[0]), "reordered records"


class Pipeline:
    """Feeds the topic `orders`, and follows `totals`. The worker that `words` start commits in `group`.

    `values` gives the input with a serial number, and the output for it. The serial modulo `KEYS` determines the key.
    """

    def __init__(
        self, brokers: str, words: list[str], group: str, values: Callable[[int], tuple[str, str]], running: ExitStack
    ) -> None:
        self.brokers, self.words, self.group, self.values = brokers, words, group, values
        admin = AdminClient(settings(brokers))
        for topic in ("orders", "totals"):
            until(f"the topic '{topic}' exists", partial(is_created, admin, topic))
        self.producer = Producer(settings(brokers) | {"enable.idempotence": True, "linger.ms": 200})
        self.reader = running.enter_context(closing(Reader(brokers, "totals", PARTITIONS)))
        self.wanted: list[Record] = []
        self.worker: subprocess.Popen[bytes] | None = None
        running.callback(self.kill_worker)

    def kill_worker(self) -> None:
        if self.worker:
            self.worker.kill()
            self.worker.wait()

    def supervise(self) -> subprocess.Popen[bytes]:
        """Workers end at any error, and leave the recovery to their successors."""
        if not self.worker or self.worker.poll() is not None:
            self.worker = subprocess.Popen(self.words)
        return self.worker

    def feed(self) -> int:
        """Sends a few more records, and returns how many have come through."""
        received = self.reader.poll()
        if len(set(received).intersection(self.wanted)) < len(received):
            check(received, [record for record in self.wanted if record in received])
        for _ in range(min(3, len(received) + AHEAD - len(self.wanted))):
            serial = len(self.wanted)
            key, (value, answer) = f"k{serial % KEYS}", self.values(serial)
            self.producer.produce("orders", value, key)
            self.wanted.append((key, answer))
        return len(received)

    def supervise_until(self, what: str, condition: Callable[[], bool]) -> None:
        def step() -> bool:
            self.supervise()
            self.feed()
            return condition()

        until(what, step)

    def advance(self, phase: str) -> None:
        goal = len(self.wanted) + STEP
        self.supervise_until(f"new records get through {phase}", lambda: len(self.reader.records) >= goal)

    def run_until_it_dies(self, *arguments: str) -> None:
        """Runs a worker that these further arguments tell to kill itself."""
        self.kill_worker()
        worker = self.worker = subprocess.Popen([*self.words, *arguments])

        def has_ended() -> bool:
            self.feed()
            return worker.poll() is not None

        until(f"the worker dies at {arguments}", has_ended)
        assert worker.returncode == -signal.SIGKILL, f"the worker has failed before {arguments}"

    def kill_in_transaction(self) -> None:
        """Kills the worker at a time when its output has open records."""
        partitions = [TopicPartition("totals", index) for index in range(PARTITIONS)]

        def ends(reader: Reader) -> list[int]:
            return [reader.consumer.get_watermark_offsets(it, PATIENCE)[1] for it in partitions]

        with closing(Reader(self.brokers, "totals", 0, "read_uncommitted")) as uncommitted:

            def is_stopped_with_open_records() -> bool:
                worker = self.supervise()
                worker.send_signal(signal.SIGSTOP)
                if any(end > stable for end, stable in zip(ends(uncommitted), ends(self.reader), strict=True)):
                    return True
                worker.send_signal(signal.SIGCONT)
                return False

            self.supervise_until("a transaction has records", is_stopped_with_open_records)
        self.kill_worker()

    def survive_kills(self, nodes: list[Node]) -> None:
        self.advance("at the start")
        self.kill_in_transaction()
        self.advance("after a kill of the worker")
        for number, node in enumerate(nodes):
            node.kill()
            self.advance(f"without node {number}")
            node.spawn()
            self.supervise_until("the cluster is whole", node.is_healthy)
        self.advance("at the end")

    def finish(self) -> None:
        """Waits until the worker has committed all its input, and checks the output as followed and as read anew."""
        assert self.producer.flush(PATIENCE) == 0
        admin = AdminClient(settings(self.brokers))

        def has_committed() -> bool:
            self.supervise()
            group = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(self.group)])[self.group]
            offsets = [] if group.exception() else group.result().topic_partitions
            return {it.partition: it.offset for it in offsets if it.topic == "orders"} == ends

        stored = kcat(self.brokers, "-C", "-E", "-e", "-t", "orders", "-f", "%p %o\n").splitlines()
        assert len(stored) == len(self.wanted)
        ends = {int(index): int(offset) + 1 for index, offset in map(str.split, stored)}
        until("the worker has committed", has_committed)
        try:
            until("all output is read", lambda: len(self.reader.poll()) >= len(self.wanted))
        finally:
            # After a timeout, this names the missing records.
            check(self.reader.records, self.wanted)
        lines = kcat(self.brokers, "-C", "-E", "-e", "-t", "totals", "-f", "%k %s\n").splitlines()
        check([(key, value) for key, _, value in (line.partition(" ") for line in lines)], self.wanted)
