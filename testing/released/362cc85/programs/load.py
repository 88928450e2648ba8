"""Writes by HTTP and by Kafka until the file `stop` exists. `load.py URLS BROKERS` prints a line for each acknowledgement."""

import itertools
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator

from confluent_kafka import KafkaException, Producer

import flexlog


def counts() -> Iterator[int]:
    for count in itertools.count():
        if os.path.exists("stop"):
            return
        yield count
        time.sleep(0.04)


def say(*words: object) -> None:
    os.write(1, f"acknowledged {' '.join(map(str, words))}\n".encode())


def chain() -> None:
    """Each record is on condition of the one before it. Some go to a new color too."""
    client, last = flexlog.Client(sys.argv[1].split(","), retry_for=80), None
    for count in counts():
        last = client.color("chain").append(str(count), tags=["t"], if_last={"t": last}, idempotency_key=str(count))
        say("chain", last, count)
        if count % 25 == 0:
            say(f"new-{count}", client.color(f"new-{count}").append(str(count), idempotency_key="once"), count)


def again(call: Callable[[float], None]) -> None:
    while True:
        try:
            return call(80)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise


def transactions() -> None:
    """Each has a record in two partitions. Every third is aborted."""
    timing = {"transaction.timeout.ms": 120_000, "reconnect.backoff.max.ms": 500, "log_level": 0}
    producer = Producer({"bootstrap.servers": sys.argv[2], "transactional.id": "load", **timing})
    again(producer.init_transactions)
    for count in counts():
        producer.begin_transaction()
        for partition in 0, 1:
            producer.produce("ledger", str(count), partition=partition)
        producer.flush()
        if count % 3 == 2:
            again(producer.abort_transaction)
            continue
        try:
            again(producer.commit_transaction)
            say("ledger", "-", count)
        except KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            again(producer.abort_transaction)


def fail(failure: threading.ExceptHookArgs) -> None:
    print(f"failed: {failure.exc_value!r}", flush=True)
    os._exit(1)


threading.excepthook = fail
for writer in chain, transactions:
    threading.Thread(target=writer).start()
