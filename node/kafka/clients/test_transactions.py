"""Transactions on three nodes: isolation, fencing, and an exactly-once copy by three clients through kills."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from confluent_kafka import KafkaException, Message, Producer, TopicPartition

from brokers import PATIENCE, three_brokers, worker_command
from nodes import Node
from pipeline import Pipeline, Reader, check, settings


@pytest.fixture(scope="class")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, str]]:
    with three_brokers(tmp_path_factory.mktemp("nodes")) as (nodes, brokers, _):
        yield nodes[0], brokers


def begin(brokers: str, transactional_id: str) -> Producer:
    producer = Producer(settings(brokers) | {"transactional.id": transactional_id, "transaction.timeout.ms": 300_000})
    producer.init_transactions(PATIENCE)
    producer.begin_transaction()
    return producer


def send(producer: Producer, topic: str, value: str) -> int | None:
    """Returns the acknowledged offset."""
    reports: list[Message] = []
    producer.produce(topic, value, on_delivery=lambda _, report: reports.append(report))
    assert producer.flush(PATIENCE) == 0
    assert reports[0].error() is None
    return reports[0].offset()


class TestIsolation:
    def test_an_open_transaction_holds_back_all_later_records(self, started: tuple[Node, str]) -> None:
        _, brokers = started
        plain = Producer(settings(brokers) | {"enable.idempotence": True})
        send(plain, "pay", "before")
        producer = begin(brokers, "pay")
        wanted = ["before", "kept", "behind"]
        with closing(Reader(brokers, "pay")) as follower:
            follower.values_up_to("before")
            offset = send(producer, "pay", "kept")
            send(plain, "pay", "behind")
            with closing(Reader(brokers, "pay", isolation="read_uncommitted")) as uncommitted:
                assert uncommitted.values_up_to("behind") == wanted
            with closing(Reader(brokers, "pay")) as later:
                assert later.values_up_to("before") == ["before"]
            assert follower.values_up_to("before") == ["before"]
            assert follower.consumer.get_watermark_offsets(TopicPartition("pay", 0), PATIENCE)[1] == offset

            producer.commit_transaction(PATIENCE)
            assert follower.values_up_to("behind") == wanted
            assert follower.offsets[1] == offset

    def test_aborted_and_fenced_records_are_not_read(self, started: tuple[Node, str]) -> None:
        node, brokers = started
        first = begin(brokers, "till")
        send(first, "till", "kept")
        first.commit_transaction(PATIENCE)
        wanted = ["kept", "successor"]
        with closing(Reader(brokers, "till")) as follower:
            follower.values_up_to("kept")
            first.begin_transaction()
            send(first, "till", "aborted")
            first.abort_transaction(PATIENCE)

            first.begin_transaction()
            send(first, "till", "zombie")
            second = begin(brokers, "till")
            send(second, "till", "successor")
            with pytest.raises(KafkaException, match="fenced") as refusal:
                first.commit_transaction(PATIENCE)
            assert refusal.value.args[0].fatal()
            second.commit_transaction(PATIENCE)
            assert follower.values_up_to("successor") == wanted
        with closing(Reader(brokers, "till")) as later:
            assert later.values_up_to("successor") == wanted
        assert node.command("read", "till").splitlines() == wanted


@pytest.mark.parametrize("client", ["confluent-kafka", "aiokafka", "kafkajs"])
def test_records_are_copied_exactly_once(tmp_path: Path, client: str) -> None:
    with three_brokers(tmp_path) as (nodes, brokers, _), ExitStack() as running:
        words = worker_command(client, "copy", brokers, "orders")
        pipeline = Pipeline(brokers, words, "orders", lambda serial: (f"v{serial}", f"V{serial}"), running)
        for step in ("records", "offsets", "commit"):
            pipeline.run_until_it_dies(step)
        pipeline.survive_kills(nodes)
        pipeline.finish()


@pytest.mark.parametrize(
    ("values", "fault"), [("1", "lost"), ("122", "doubled"), ("1x2", "aborted"), ("21", "reordered")]
)
def test_the_check_finds_each_fault(values: str, fault: str) -> None:
    wanted = [("a", "1"), ("b", "1"), ("a", "2")]
    check(sorted(wanted), wanted)
    with pytest.raises(AssertionError, match=fault):
        check([("b", "1"), *(("a", value) for value in values)], wanted)
