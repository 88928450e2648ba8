"""A producer, a consumer or a copier of one of three Python clients.

worker.py CLIENT produce BROKERS TOPIC    sends each line KEY:VALUE of its input, idempotently
worker.py CLIENT consume BROKERS TOPIC    prints PARTITION OFFSET KEY:VALUE for each record, in the group TOPIC
worker.py CLIENT copy BROKERS TOPIC [STEP]
    copies the records to `totals` in upper case, with TOPIC as its group and its transactional id. It aborts a
    transaction before every third one. In its fourth it kills itself after the STEP `records`, `offsets` or `commit`.
"""

import asyncio
import faulthandler
import itertools
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

SESSION_MS = 10_000
HEARTBEAT_MS = 1000
PARTITIONS = 3
BATCH = 20
# A copier ends if a transaction takes longer. librdkafka 2.16 can hang in `send_offsets_to_transaction` after it has
# dropped a broker.
TRANSACTION_SECS = 30


def show(partition: object, offset: object, key: bytes | None, value: bytes | None) -> None:
    print(partition, offset, b":".join([key or b"", value or b""]).decode(), flush=True)


def passed(step: str, count: int) -> None:
    if count == 4 and sys.argv[5:] == [step]:
        signal.raise_signal(signal.SIGKILL)


def confluent_produce(brokers: str, topic: str) -> None:
    from confluent_kafka import Producer

    errors: list[object] = []
    producer = Producer({"bootstrap.servers": brokers, "enable.idempotence": True, "compression.type": "zstd"})
    for line in sys.stdin.buffer:
        key, value = line.strip().split(b":")
        producer.produce(topic, value, key, on_delivery=lambda error, _: errors.append(error))
        producer.poll(0)
    producer.flush()
    assert not any(errors), errors


def confluent_consume(brokers: str, topic: str) -> None:
    from confluent_kafka import Consumer

    consumer = Consumer(
        {
            "bootstrap.servers": brokers,
            "group.id": topic,
            "auto.offset.reset": "earliest",
            "partition.assignment.strategy": "cooperative-sticky",
            "session.timeout.ms": SESSION_MS,
            "heartbeat.interval.ms": HEARTBEAT_MS,
            "auto.commit.interval.ms": 200,
        }
    )
    consumer.subscribe([topic])
    while True:
        record = consumer.poll(1)
        if record is not None and not record.error():
            show(record.partition(), record.offset(), record.key(), record.value())


def confluent_copy(brokers: str, topic: str) -> None:
    from confluent_kafka import Consumer, Producer, TopicPartition

    producer = Producer({"bootstrap.servers": brokers, "transactional.id": topic})
    producer.init_transactions()
    options = {"group.id": topic, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    consumer = Consumer({"bootstrap.servers": brokers, **options})
    consumer.assign([TopicPartition(topic, index) for index in range(PARTITIONS)])
    for count in itertools.count(1):
        while not (records := [it for it in consumer.consume(BATCH, 0.1) if not it.error()]):
            pass
        faulthandler.dump_traceback_later(TRANSACTION_SECS, exit=True)
        if count % 3 == 0:
            producer.begin_transaction()
            producer.produce("totals", "aborted", records[0].key())
            producer.flush()
            producer.abort_transaction()
        producer.begin_transaction()
        for record in records:
            producer.produce("totals", (record.value() or b"").upper(), record.key())
        producer.flush()
        passed("records", count)
        ends = {it.partition() or 0: (it.offset() or 0) + 1 for it in records}
        offsets = [TopicPartition(topic, index, end) for index, end in ends.items()]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
        passed("offsets", count)
        producer.commit_transaction()
        passed("commit", count)
        faulthandler.cancel_dump_traceback_later()


def kafka_python_produce(brokers: str, topic: str) -> None:
    from kafka import KafkaProducer

    producer = KafkaProducer(bootstrap_servers=brokers.split(","), enable_idempotence=True, compression_type="gzip")
    sent = [producer.send(topic, *reversed(line.strip().split(b":"))) for line in sys.stdin.buffer]
    producer.flush()
    for outcome in sent:
        outcome.get()


def group_options(brokers: str, topic: str) -> dict[str, Any]:
    return {
        "bootstrap_servers": brokers.split(","),
        "group_id": topic,
        "auto_offset_reset": "earliest",
        "session_timeout_ms": SESSION_MS,
        "heartbeat_interval_ms": HEARTBEAT_MS,
        "auto_commit_interval_ms": 200,
    }


def kafka_python_consume(brokers: str, topic: str) -> None:
    from kafka import KafkaConsumer
    from kafka.errors import KafkaConnectionError

    consumer = KafkaConsumer(topic, **group_options(brokers, topic))
    while True:
        # kafka-python raises this if it asks a dead broker for the coordinator, and then for the metadata too.
        with suppress(KafkaConnectionError):
            for record in consumer:
                show(record.partition, record.offset, record.key, record.value)


async def aiokafka_produce(brokers: str, topic: str) -> None:
    from aiokafka import AIOKafkaProducer

    options = {"enable_idempotence": True, "compression_type": "snappy"}
    async with AIOKafkaProducer(bootstrap_servers=brokers, **options) as producer:
        sent = []
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            sent.append(await producer.send(topic, *reversed(line.strip().split(b":"))))
        await asyncio.gather(*sent)


async def aiokafka_consume(brokers: str, topic: str) -> None:
    from aiokafka import AIOKafkaConsumer

    async with AIOKafkaConsumer(topic, **group_options(brokers, topic)) as consumer:
        async for record in consumer:
            show(record.partition, record.offset, record.key, record.value)


async def aiokafka_copy(brokers: str, topic: str) -> None:
    from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

    options = group_options(brokers, topic) | {"enable_auto_commit": False, "isolation_level": "read_committed"}
    async with (
        AIOKafkaProducer(bootstrap_servers=brokers.split(","), transactional_id=topic) as producer,
        AIOKafkaConsumer(**options) as consumer,
    ):
        # aiokafka commits without a generation, so a rebalance during a transaction would double records.
        consumer.assign([TopicPartition(topic, index) for index in range(PARTITIONS)])
        for count in itertools.count(1):
            while not (batches := await consumer.getmany(timeout_ms=100, max_records=BATCH)):
                pass
            records = [record for batch in batches.values() for record in batch]
            faulthandler.dump_traceback_later(TRANSACTION_SECS, exit=True)
            if count % 3 == 0:
                await producer.begin_transaction()
                await producer.send_and_wait("totals", b"aborted", records[0].key)
                await producer.abort_transaction()
            await producer.begin_transaction()
            await asyncio.gather(*[await producer.send("totals", it.value.upper(), it.key) for it in records])
            passed("records", count)
            offsets = {partition: batch[-1].offset + 1 for partition, batch in batches.items()}
            await producer.send_offsets_to_transaction(offsets, topic)
            passed("offsets", count)
            await producer.commit_transaction()
            passed("commit", count)
            faulthandler.cancel_dump_traceback_later()


WORKERS: dict[tuple[str, str], Callable[[str, str], Any]] = {
    ("confluent-kafka", "produce"): confluent_produce,
    ("confluent-kafka", "consume"): confluent_consume,
    ("confluent-kafka", "copy"): confluent_copy,
    ("kafka-python", "produce"): kafka_python_produce,
    ("kafka-python", "consume"): kafka_python_consume,
    ("aiokafka", "produce"): aiokafka_produce,
    ("aiokafka", "consume"): aiokafka_consume,
    ("aiokafka", "copy"): aiokafka_copy,
}

if __name__ == "__main__":
    client, role, brokers, topic = sys.argv[1:5]
    if coroutine := WORKERS[client, role](brokers, topic):
        asyncio.run(coroutine)
