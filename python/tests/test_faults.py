"""Lost answers, broken streams and nodes that are away."""

import asyncio
import logging
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing
from itertools import islice
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest

import flexlog
from flexlog import Client, Log
from mocks import APPENDED, Script, serve
from nodes import Node, up
from proxy import Fault, Proxy, proxy_to

BAD_GATEWAY = b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


@pytest.fixture
def proxy(node: Node) -> Iterator[Proxy]:
    with proxy_to(node) as proxy:
        yield proxy


@pytest.fixture
def away() -> Iterator[str]:
    """An address of our own that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


def texts(log: Log) -> list[str]:
    return [record.text for record in log.records()]


@pytest.mark.parametrize("fault", [Fault(), Fault(b'{"'), Fault(instead=BAD_GATEWAY)], ids=["lost", "cut", "gateway"])
def test_a_retry_appends_once(proxy: Proxy, log: Log, fault: Fault) -> None:
    with Client(proxy.url) as client, Client(proxy.url, idempotent=True) as idempotent:
        proxy.faults += [fault, fault]
        first = client.color(log.name).append("a", tags=["t"], if_last={"t": None}, idempotency_key="mine")
        proxy.faults += [fault]
        rest = idempotent.color(log.name).append_batch(["b", "b"])
    assert not proxy.faults
    assert [(it.number, it.text) for it in log.records()] == list(zip([first, *rest], "abb", strict=True))
    with pytest.raises(flexlog.InvalidRequest, match="Idempotency-Key"):
        log.append("other", idempotency_key="mine")


def test_a_retry_of_an_atomic_append_appends_once(proxy: Proxy, log: Log) -> None:
    other = f"{log.name}/other"
    with Client(proxy.url) as client, Client(proxy.url, idempotent=True) as idempotent:
        proxy.faults += [Fault()]
        first = client.append_atomic({log.name: ["a"], other: ["b"]}, idempotency_key="mine")
        proxy.faults += [Fault()]
        second = idempotent.append_atomic({log.name: ["c"], other: ["d"]})
        assert not proxy.faults
        assert texts(client.color(other)) == ["b", "d"]
    assert [record.number for record in log.records()] == first[log.name] + second[log.name]


def test_an_append_without_a_key_is_not_sent_again(proxy: Proxy, log: Log) -> None:
    with Client(proxy.url) as client:
        proxy.faults += [Fault()]
        with pytest.raises(flexlog.OutcomeUnknown, match="With an idempotency_key"):
            client.color(log.name).append("once")
        proxy.faults += [Fault()]
        assert texts(client.color(log.name)) == ["once"]
    assert not proxy.faults


def test_a_doubt_outlasts_later_refusals_and_names_its_key(proxy: Proxy, log: Log) -> None:
    body = b'{"code": "denied", "detail": "no right", "next_step": "Ask."}'
    denied = b"HTTP/1.1 403 Forbidden\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    proxy.faults += [Fault(), Fault(instead=denied)]
    with Client(proxy.url, idempotent=True) as client, pytest.raises(flexlog.OutcomeUnknown) as unknown:
        client.color(log.name).append("once")
    log.append("once", idempotency_key=unknown.value.idempotency_key)
    assert texts(log) == ["once"]


def test_a_node_that_is_away_is_named_or_passed_over(away: str, node: Node, log: Log) -> None:
    with Client(away, retry_for=0.1) as client:
        with pytest.raises(flexlog.Unavailable, match=f"{away} does not answer"):
            client.color(log.name).append("never")
        with pytest.raises(flexlog.Unavailable):
            next(client.color(log.name).follow())
    with Client(f"{away},{node.http}") as client:
        client.color(log.name).append("once")
    assert texts(log) == ["once"]


def test_another_server_is_told_apart(proxy: Proxy, node: Node) -> None:
    proxy.faults += [Fault(instead=b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>")]
    with Client(proxy.url) as client, pytest.raises(flexlog.Error, match="after `http`"):
        client.status()
    with Client(node.address, retry_for=0) as client, pytest.raises(flexlog.Error, match="after `http`"):
        client.status()


def test_follow_goes_on_within_a_broken_record(proxy: Proxy, log: Log) -> None:
    log.append_batch(["a", "bbb", "c", "ddd"])
    proxy.faults += [Fault(b"bbb"), Fault(b"ddd")]

    async def main() -> None:
        async with flexlog.AsyncClient(proxy.url) as client, aclosing(client.color(log.name).follow(last=4)) as records:
            assert (await anext(records)).text == "a"
            # `last=4` would begin elsewhere now.
            log.append_batch(["e", "f"])
            assert [(await anext(records)).text for _ in range(5)] == ["bbb", "c", "ddd", "e", "f"]

    asyncio.run(main())
    assert not proxy.faults


def test_follow_outlasts_a_kill(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    warned = threading.Event()

    def note(record: logging.LogRecord) -> bool:
        if "does not answer" in record.getMessage():
            warned.set()
        return True

    caplog.handler.addFilter(note)
    with up(tmp_path) as node, Client(node.url, retry_for=0) as client, ThreadPoolExecutor() as threads:
        log = client.color("kept")
        before = log.append("before")
        with closing(log.follow()) as records:
            assert next(records).number == before
            node.kill()
            coming = threads.submit(lambda: list(islice(records, 2)))
            warned.wait()
            node.start()
            after = log.append_batch(["after", "too"])
            assert [record.number for record in coming.result()] == after
            assert after[0].epoch > before.epoch
    caplog.handler.removeFilter(note)


@pytest.mark.parametrize("last", [None, 0])
def test_follow_waits_for_its_color_on_request(proxy: Proxy, log: Log, last: int | None) -> None:
    with ThreadPoolExecutor() as threads, Client(proxy.url) as client:
        records = client.color(log.name).follow(last=last, wait=True)
        received = threads.submit(lambda: [record.number for record in islice(records, 2)])
        proxy.await_relayed(b"200 OK")
        assert log.append_batch(["a", "b"]) == received.result()
        log.delete()
        with pytest.raises(flexlog.NoSuchColor):
            next(records)


def test_a_follower_of_a_quiet_tag_survives_a_trim_of_other_records(proxy: Proxy, log: Log) -> None:
    with Client(proxy.url) as client, closing(client.color(log.name).follow(tag="quiet")) as records:
        assert log.append("first", tags=["quiet"]) == next(records).number
        others = log.append_batch(["other"] * 10)
        proxy.await_relayed(f"id: {others[-1]}\n".encode())
        log.trim(others[-1])
        proxy.faults += [Fault(b"second")]
        assert log.append("second", tags=["quiet"]) == next(records).number
    assert not proxy.faults


def test_readers_notice_another_cluster_that_has_passed_their_position(tmp_path: Path) -> None:
    with up(tmp_path) as node, Client(node.url) as client:
        log = client.color("a")
        log.append_batch(["old"] * 1001)
        readers = [log.records(), log.follow(last=1)]
        assert [next(reader).text for reader in readers] == ["old", "old"]
        event_source = f"{node.url}/v1/colors/a/follow?cluster={client.status()['cluster']}"
        browser = build_opener(ProxyHandler({}))
        browser.open(event_source).close()
        node.kill()
        (tmp_path / "data").rename(tmp_path / "lost")
        node.start()
        log.append_batch(["new"] * 1002)
        for reader in readers:
            with pytest.raises(flexlog.InvalidRequest, match="belongs to cluster"):
                next(record for record in reader if record.text == "new")
        with pytest.raises(HTTPError, match="409") as refused:
            browser.open(event_source)
        refused.value.close()


@pytest.mark.parametrize("tag", [None, "t"])
def test_a_pager_tells_a_recreated_color_from_a_trim(log: Log, tag: str | None) -> None:
    numbers = log.append_batch(["old"] * 1002, tags=["t"])
    trimmed, deleted = (log.records(tag=tag, skip_trimmed=True) for _ in range(2))
    assert next(trimmed) == next(deleted)
    log.trim(numbers[1000], tag=tag)
    assert list(trimmed)[-1].number == numbers[-1]
    log.delete()
    log.append("new", tags=["t"])
    with pytest.raises(flexlog.NoSuchColor, match="created again"):
        list(deleted)


def test_a_callers_own_timeout_leaves_a_frozen_node() -> None:
    async def main(addresses: list[str]) -> None:
        async with flexlog.AsyncClient(addresses) as client:
            call = asyncio.create_task(client.color("a").tail())
            await asyncio.to_thread(silent.received.wait)
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(call, 0.6)
            assert str(await client.color("a").append("tea")) == "1.7"

    with serve(silent := Script(b"")) as frozen, serve(Script(APPENDED)) as healthy:
        asyncio.run(main([frozen, healthy]))


def test_a_truncated_answer_without_a_length_leaves_the_outcome_unknown() -> None:
    script = Script(b'HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{"numb', keeps_alive=False)
    with serve(script) as address, Client(address) as client, pytest.raises(flexlog.OutcomeUnknown):
        client.color("a").append("tea")


def test_tags_may_be_an_array(log: Log) -> None:
    class Array(list[str]):
        def __eq__(self, other: object) -> bool:
            raise ValueError("the shapes differ")

    assert log.append("tea", tags=Array("ab")) == next(log.records(tag="b")).number
