"""A producer or a consumer of one of three Python clients.

worker.py CLIENT produce BROKERS TOPIC    sends each line KEY:VALUE of its input, idempotently
worker.py CLIENT consume BROKERS TOPIC    prints PARTITION OFFSET KEY:VALUE for each record, in the group TOPIC
"""

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

SESSION_MS = 10_000
HEARTBEAT_MS = 1000


def show(partition: object, offset: object, key: bytes | None, value: bytes | None) -> None:
    print(partition, offset, b":".join([key or b"", value or b""]).decode(), flush=True)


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


WORKERS: dict[tuple[str, str], Callable[[str, str], Any]] = {
    ("confluent-kafka", "produce"): confluent_produce,
    ("confluent-kafka", "consume"): confluent_consume,
    ("kafka-python", "produce"): kafka_python_produce,
    ("kafka-python", "consume"): kafka_python_consume,
    ("aiokafka", "produce"): aiokafka_produce,
    ("aiokafka", "consume"): aiokafka_consume,
}

if __name__ == "__main__":
    client, role, brokers, topic = sys.argv[1:]
    if coroutine := WORKERS[client, role](brokers, topic):
        asyncio.run(coroutine)
