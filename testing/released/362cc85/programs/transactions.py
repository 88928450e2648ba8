"""Kafka's tutorial with confluent-kafka, and committed records in the command, HTTP and Python.

`transactions.py BROKER URL` prints `ok`, with `flexlog` in PATH. It leaves a transaction open in the topic `parcels`.
"""

import json
import os
import subprocess
import sys
import urllib.request
from typing import Any

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

import flexlog

CLIENT: dict[str, Any] = {"bootstrap.servers": sys.argv[1]}
ORDERS = ["tea", "cake", "milk", "bread"]


def command(*words: str, stdin: str | None = None) -> list[str]:
    return subprocess.run(["flexlog", *words], input=stdin, text=True, stdout=subprocess.PIPE, check=True).stdout.splitlines()


def ship(crash_at: str) -> None:
    """For each order, one transaction writes a parcel and commits the group's offset."""
    producer = Producer({**CLIENT, "transactional.id": "shipping-1", "transaction.timeout.ms": 900_000})
    producer.init_transactions()
    group = {"group.id": "shipping", "group.instance.id": "shipping-1", "auto.offset.reset": "earliest"}
    consumer = Consumer({**CLIENT, **group, "enable.auto.commit": False})
    consumer.subscribe(["orders"])
    while True:
        [record] = consumer.consume()
        producer.begin_transaction()
        producer.produce("parcels", record.value())
        producer.send_offsets_to_transaction(consumer.position(consumer.assignment()), consumer.consumer_group_metadata())
        producer.flush()
        if record.value() == crash_at.encode():
            os._exit(0)
        producer.commit_transaction()


if sys.argv[3:]:
    ship(sys.argv[3])

admin = AdminClient(CLIENT)
admin.create_topics([NewTopic("events", 3, config={"retention.ms": "-1", "cleanup.policy": "compact"})])["events"].result()
assert {"events", "events/1", "events/2"} <= {json.loads(line)["name"] for line in command("colors", "--json")}
admin.delete_topics(["events"])["events"].result()

producer = Producer({**CLIENT, "enable.idempotence": True, "compression.type": "lz4"})
for order in ORDERS[:-1]:
    producer.produce("orders", order, "ann", headers={"shop": "berlin"})
assert producer.flush(60) == 0
command("append", "orders", stdin=ORDERS[-1])
assert command("read", "orders") == ORDERS

for crash_at in "cake", "bread":
    subprocess.run([sys.executable, *sys.argv, crash_at], check=True)
assert command("read", "parcels", "--committed") == ORDERS[:-1]
assert command("read", "parcels") == ["tea", "", "cake", "milk", "bread"]
[shipping] = map(json.loads, command("transaction", "list", "--json"))
assert (shipping["id"], shipping["colors"], shipping["groups"]) == ("shipping-1", ["parcels"], ["shipping"]), shipping

with urllib.request.urlopen(f"{sys.argv[2]}/v1/colors/parcels/records?committed=true") as page:
    assert [record["data"] for record in json.load(page)["records"]] == ORDERS[:-1]
with flexlog.Client(sys.argv[2]) as client:
    assert client.color("orders").read("1.0").header("kafka.key") == b"ann"
    assert [record.text for record in client.color("parcels").committed().records()] == ORDERS[:-1]
print("ok")
