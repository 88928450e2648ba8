"""Records, administration, security and functions, through confluent-kafka and kcat."""

import json
import os
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from confluent_kafka.cimpl import NewPartitions, NewTopic

from brokers import PATIENCE, broker, is_listening, kcat, until
from nodes import Node, command, free_address

ROOT = Path(__file__).parents[3]

Settings = dict[str, Any]


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, str]]:
    with broker(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def settings(started: tuple[Node, str]) -> Settings:
    return {"bootstrap.servers": started[1]}


def produce(settings: Settings, topic: str, records: list[Settings]) -> list[Message]:
    reports: list[Message] = []
    producer = Producer(settings | {"queue.buffering.max.messages": 0})
    for record in records:
        producer.produce(topic, on_delivery=lambda _, report: reports.append(report), **record)
    assert producer.flush(PATIENCE) == 0
    return reports


def consume(settings: Settings, topic: str, count: int, group: str = "") -> list[Message]:
    consumer = Consumer(settings | {"group.id": group or topic, "auto.offset.reset": "earliest", "check.crcs": True})
    consumer.subscribe([topic])
    records = consumer.consume(count, PATIENCE)
    consumer.close()
    return records


def only(futures: dict[Any, Future[Any]]) -> Any:
    [future] = futures.values()
    return future.result()


def code(record: Message) -> int | None:
    error = record.error()
    return error.code() if error else None


def scrape(node: Node, path: str, token: str = "") -> str:
    request = urllib.request.Request(node.url + path, headers={"Authorization": f"Bearer {token}"} if token else {})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return str(response.read().decode())


@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_records_come_back_unchanged(settings: Settings, compression: str) -> None:
    headers = [("a", b"1"), ("a", None), ("kafka.key", b"own"), ("", b"")]
    records: list[Settings] = [
        {"key": key, "value": value, "headers": headers[:index], "timestamp": timestamp}
        for index, (key, value, timestamp) in enumerate(
            [(None, None, 5), (b"", b"", 1), (b"\xff", b"x" * 900_000, 2**62), (b"k", None, 10**12), (None, b"v", 3)]
        )
    ]
    # More than one append takes.
    records += [{"key": None, "value": b"%d" % n, "headers": [], "timestamp": n + 1} for n in range(20_000)]
    options = {"compression.type": compression, "enable.idempotence": True, "linger.ms": 500}
    reports = produce(settings | options, compression, records)
    assert [(code(report), report.offset()) for report in reports] == [(None, n) for n in range(len(records))]
    read = [
        {"key": it.key(), "value": it.value(), "headers": it.headers() or [], "timestamp": it.timestamp()[1]}
        for it in consume(settings, compression, len(records))
    ]
    assert read == records


def test_topics_and_groups_are_administered(started: tuple[Node, str], settings: Settings) -> None:
    admin = AdminClient(settings)
    only(admin.create_topics([NewTopic("stock", 2, config={"retention.ms": "60000"})]))
    only(admin.create_partitions([NewPartitions("stock", 3)]))
    assert len(admin.list_topics().topics["stock"].partitions) == 3
    entry = ConfigEntry("retention.bytes", "1000000", incremental_operation=AlterConfigOpType.SET)
    only(admin.incremental_alter_configs([ConfigResource(ResourceType.TOPIC, "stock", incremental_configs=[entry])]))
    config = only(admin.describe_configs([ConfigResource(ResourceType.TOPIC, "stock")]))
    assert (config["retention.ms"].value, config["retention.bytes"].value) == ("60000", "1000000")
    color = json.loads(scrape(started[0], "/v1/colors/stock%2F2"))
    assert (color["max_age_secs"], color["max_bytes"]) == (60, 1_000_000)

    produce(settings, "stock", [{"value": b"x", "partition": 2}] * 5)
    assert len(consume(settings, "stock", 5)) == 5
    produce(settings, "stock", [{"value": b"y", "partition": 2}] * 3)
    until(
        "the lag shows",
        lambda: 'flexlog_kafka_group_lag{group="stock",topic="stock"} 3' in scrape(started[0], "/metrics"),
    )
    assert only(admin.delete_records([TopicPartition("stock", 2, 4)])).low_watermark == 4
    assert kcat(started[1], "-C", "-t", "stock", "-p", "2", "-e", "-f", "%o ") == "4 5 6 7 "

    assert "stock" in [group.group_id for group in admin.list_consumer_groups().result().valid]
    only(admin.delete_consumer_groups(["stock"]))
    assert "stock" not in [group.group_id for group in admin.list_consumer_groups().result().valid]
    only(admin.delete_topics(["stock"]))
    assert "stock" not in started[0].command("colors")


def test_append_times_are_refused(settings: Settings) -> None:
    admin = AdminClient(settings)
    with pytest.raises(KafkaException, match="LogAppendTime is not supported"):
        only(admin.create_topics([NewTopic("table", 1, config={"message.timestamp.type": "LogAppendTime"})]))


def test_tls_tokens_and_rights_apply(tmp_path: Path) -> None:
    command("cert", "init", "--dir", tmp_path / "certs")
    command("cert", "issue", "node", "--dir", tmp_path / "certs")
    with broker(tmp_path, "--kafka-cert", tmp_path / "certs/node.pem") as (node, address):
        node.enable_rights()
        tokens = {name: node.token(name, "read,append", f"{name}.") for name in ["shop", "other"]}
        anonymous: Settings = {
            "bootstrap.servers": address,
            "security.protocol": "SSL",
            "ssl.ca.location": f"{tmp_path}/certs/ca.pem",
        }

        def login(token: str) -> Settings:
            sasl = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN", "sasl.username": "any"}
            return anonymous | sasl | {"sasl.password": token}

        shop, other = login(tokens["shop"]), login(tokens["other"])
        assert [code(it) for it in produce(shop, "shop.orders", [{"value": b"tea"}])] == [None]
        assert [it.value() for it in consume(shop, "shop.orders", 1, "billing")] == [b"tea"]
        for stranger in anonymous, other:
            assert [code(it) for it in produce(stranger, "shop.orders", [{"value": b"x"}])] == [
                KafkaError.TOPIC_AUTHORIZATION_FAILED
            ]
            admin = AdminClient(stranger)
            assert admin.list_topics(timeout=PATIENCE).topics == {}
            assert admin.list_consumer_groups().result().valid == []
            with pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
                only(admin.delete_consumer_groups(["billing"]))
        admin = AdminClient(shop)
        with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
            only(admin.delete_topics(["shop.orders"]))

        errors: list[KafkaError] = []
        refused = Producer(login("wrong") | {"error_cb": errors.append, "log_level": 0})
        until("the login fails", lambda: refused.poll(0.1) > 0 and any("revoked" in error.str() for error in errors))

        until("its owner sees the lag", lambda: "billing" in scrape(node, "/metrics", tokens["shop"]))
        assert "billing" not in scrape(node, "/metrics", tokens["other"]) + scrape(
            node, "/metrics/kafka", tokens["other"]
        )
        entries = [json.loads(line) for line in node.command("audit", "--json", "--last", "5000").splitlines()]
        seen = {(it["principal"], it["action"], it["color"], it["outcome"], it["from"]) for it in entries}
        assert ("shop", "kafka-produce", "shop.orders", "allowed", "127.0.0.1") in seen
        assert ("other", "kafka-group", "billing", "denied", "127.0.0.1") in seen


@contextmanager
def listening(words: list[str], folder: Path, address: str) -> Iterator[None]:
    variables = os.environ | {"FLEXLOG_SIGNING_KEY": "k" * 64, "PYTHONPATH": str(ROOT / "functions/python/src")}
    with ExitStack() as running:
        running.callback(running.enter_context(subprocess.Popen(words, cwd=folder, env=variables)).kill)
        until(f"{words[0]} listens", partial(is_listening, address))
        yield


@contextmanager
def worker_of(node: Node, folder: Path, *flags: str) -> Iterator[str]:
    handler, listen = free_address(), free_address()
    uvicorn = ["uvicorn", "doubler:app", "--port", handler.split(":")[1], "--log-level", "warning"]
    worker = ["flexlog-functions", "serve", "--cluster", node.address, *flags]
    worker += ["--listen", listen, "--deployment", f"http://{handler}"]
    with listening(uvicorn, Path(__file__).parent, handler), listening(worker, folder, listen):
        yield listen


def set_consumer(worker: str, *flags: str) -> None:
    words = ["flexlog-functions", "consumer", "set", "all", *flags, "--worker", worker]
    until("the worker serves", lambda: subprocess.run(words, capture_output=True, check=False).returncode == 0)


def test_a_producer_triggers_a_function(started: tuple[Node, str], tmp_path: Path) -> None:
    node, address = started
    store = free_address()
    redis = [shutil.which("valkey-server") or "redis-server", "--bind", "127.0.0.1", "--port", store.split(":")[1]]
    redis += ["--appendonly", "yes", "--appendfsync", "always", "--loglevel", "warning"]
    with listening(redis, tmp_path, store), worker_of(node, tmp_path, "--store", f"redis://{store}") as listen:
        set_consumer(listen, "--color", "numbers", "--function", "double")
        kcat(address, "-P", "-t", "numbers", "-K:", stdin="a:1\nb:20\n")
        until("the function has run", lambda: "doubled" in node.command("colors"))
        assert sorted(kcat(address, "-C", "-t", "doubled", "-c", "2").split()) == ["2", "40"]


def test_a_function_reads_a_grown_topic_in_order(started: tuple[Node, str], settings: Settings, tmp_path: Path) -> None:
    node, address = started
    admin = AdminClient(settings)
    only(admin.create_topics([NewTopic("sales", 2)]))
    now = int(time.time() * 1000)
    values = [*map(str, range(10)), "poison", *map(str, range(10, 20))]
    records: list[Settings] = [
        {"key": "ann", "value": value, "headers": {"shop": "a"}, "timestamp": now + n} for n, value in enumerate(values)
    ]
    produce(settings, "sales", [record | {"partition": 1} for record in records[:15]])
    only(admin.create_partitions([NewPartitions("sales", 4)]))
    produce(settings, "sales", [record | {"partition": 3} for record in records[15:]])
    with worker_of(node, tmp_path, "--application", "shop", "--cache", "cache") as listen:
        set_consumer(listen, "--topic", "sales", "--function", "book", "--batch", "9", "--dead-letter", "refused")
        until("both have records", lambda: all(name in node.command("colors") for name in ["booked", "refused"]))
        assert kcat(address, "-C", "-t", "booked", "-c", "20").split() == [f"ann/a/{n}" for n in range(20)]
        [letter] = consume(settings, "refused", 1)
        assert (letter.key(), letter.value()) == (b"ann", b"poison")
        assert {"shop", "flexlog.error"} <= dict(letter.headers() or []).keys()


def test_the_tutorial_prints_what_it_says(tmp_path: Path) -> None:
    page = (ROOT / "docs/start/kafka.md").read_text()
    blocks = re.findall(r"^```(sh|python|text)\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    script, expected = ("".join(it for kind, it in blocks if kind == own) for own in ["sh", "text"])
    names = re.findall(r"Put this into `(.+?)`", page)
    for name, program in zip(names, (it for kind, it in blocks if kind == "python"), strict=True):
        (tmp_path / name).write_text(program)
    assert (
        subprocess.run(["bash", "-c", script], cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout
        == expected
    )
    subprocess.run(["mypy", "--strict", *names], cwd=tmp_path, check=True)
