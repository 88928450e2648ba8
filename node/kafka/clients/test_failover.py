"""Five clients produce and consume in groups, while each of three nodes is killed in turn."""

import subprocess
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import pytest
from confluent_kafka.cimpl import NewTopic

from brokers import kcat, three_brokers, until, worker_command

CLIENTS = ["kcat", "confluent-kafka", "kafka-python", "aiokafka", "kafkajs"]
PARTITIONS = 3
KEYS = 12
# How many records each client must get through in each phase, and how far its producer may be ahead.
STEP = 150
AHEAD = 300

# A partition, an offset, and KEY:VALUE.
Delivery = tuple[int, int, str]
FORMAT = r"%p %o %k:%s\n"


def command(client: str, role: str, brokers: str) -> list[str]:
    if client != "kcat":
        return worker_command(client, role, brokers, client)
    words = ["kcat", "-b", brokers, "-E", "-q"]
    if role == "produce":
        return [*words, "-P", "-t", client, "-K:", "-z", "lz4", "-X", "enable.idempotence=true"]
    settings = ["-X", "auto.offset.reset=earliest", "-X", "session.timeout.ms=10000"]
    return [*words, *settings, "-u", "-f", FORMAT, "-G", client, client]


def deliveries(text: str) -> set[Delivery]:
    lines = (line.split(" ") for line in text[: text.rfind("\n") + 1].splitlines())
    return {(int(partition), int(offset), record) for partition, offset, record in lines}


def check(stored: set[Delivery], sent: list[str]) -> None:
    """Each key's records are stored once and in order, and offsets skip only the few void numbers of retries."""
    by_key: tuple[dict[str, list[str]], ...] = (defaultdict(list), defaultdict(list))
    for records, keyed in zip(([record for *_, record in sorted(stored)], sent), by_key, strict=True):
        for record in records:
            keyed[record.split(":")[0]].append(record)
    assert by_key[0] == by_key[1]
    assert max(offset for _, offset, _ in stored) < len(sent)


class Application:
    """A producer and two consumers of one client, on a topic and in a group of its name."""

    def __init__(self, client: str, brokers: str, folder: Path, running: ExitStack) -> None:
        self.client = client
        self.sent: list[str] = []
        self.outputs = [folder / f"{client}-{number}" for number in (1, 2)]
        self.producer = subprocess.Popen(command(client, "produce", brokers), stdin=subprocess.PIPE, text=True)
        self.consumers: list[subprocess.Popen[str]] = []
        for output in self.outputs:
            with output.open("w") as file:
                self.consumers.append(subprocess.Popen(command(client, "consume", brokers), stdout=file, text=True))
        for process in [self.producer, *self.consumers]:
            running.enter_context(process)
            running.callback(process.kill)

    def received(self) -> set[Delivery]:
        assert all(consumer.poll() is None for consumer in self.consumers), f"a consumer of {self.client} has ended"
        return set().union(*(deliveries(output.read_text()) for output in self.outputs))

    def feed(self) -> int:
        """Sends a few more records, and returns how many have come through."""
        received = len(self.received())
        assert self.producer.stdin
        assert self.producer.poll() is None, f"the producer of {self.client} has ended"
        for _ in range(min(5, received + AHEAD - len(self.sent))):
            self.sent.append(f"k{len(self.sent) % KEYS}:{len(self.sent):06}")
            print(self.sent[-1], file=self.producer.stdin, flush=True)
        return received

    def finish(self, brokers: str) -> None:
        self.producer.communicate()
        assert self.producer.returncode == 0, self.client
        stored = deliveries(kcat(brokers, "-C", "-t", self.client, "-e", "-f", FORMAT))
        check(stored, self.sent)
        # Consumers may get a record twice, but only ever under the same offset.
        until(f"the group of {self.client} has everything", lambda: self.received() >= stored)
        assert self.received() == stored


def advance(applications: list[Application], phase: str) -> None:
    """Waits until records that are sent from now on have reached every group."""
    goals = {application: len(application.sent) + STEP for application in applications}
    behind = list(applications)

    def is_done() -> bool:
        # A client that is through rests, or it would take the processor from the slowest.
        behind[:] = [application for application in behind if application.feed() < goals[application]]
        return not behind

    try:
        until("all groups have advanced", is_done)
    except AssertionError as error:
        raise AssertionError(f"{phase}: {[application.client for application in behind]}") from error


def test_nothing_is_lost_doubled_or_reordered(tmp_path: Path) -> None:
    with three_brokers(tmp_path) as (nodes, brokers, admin), ExitStack() as running:
        for created in admin.create_topics([NewTopic(client, PARTITIONS) for client in CLIENTS]).values():
            created.result()
        applications = [Application(client, brokers, tmp_path, running) for client in CLIENTS]

        def has_two_members() -> bool:
            groups = admin.describe_consumer_groups(CLIENTS).values()
            return all(len(group.result().members) == 2 for group in groups)

        def feed_all() -> None:
            for application in applications:
                application.feed()

        def is_whole() -> bool:
            feed_all()
            return nodes[0].is_healthy()

        until("each group has two members", has_two_members)
        advance(applications, "at the start")
        for number, node in enumerate(nodes):
            feed_all()
            node.kill()
            advance(applications, f"without node {number}")
            node.spawn()
            until("the cluster is whole", is_whole)
            advance(applications, f"after the return of node {number}")

        for application in applications:
            application.finish(brokers)


@pytest.mark.parametrize("stored", [["a:1"], ["a:1", "a:2", "a:2"], ["a:2", "a:1"]])
def test_the_check_finds_a_lost_doubled_or_reordered_record(stored: list[str]) -> None:
    check({(0, 0, "a:1"), (0, 1, "a:2")}, ["a:1", "a:2"])
    with pytest.raises(AssertionError):
        check({(0, offset, record) for offset, record in enumerate(stored)}, ["a:1", "a:2"])
