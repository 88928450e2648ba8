"""A connection is used only by its owner: across forks, threads, event loops, cancellation and `close`."""

import asyncio
import ctypes
import logging
import os
import signal
import ssl
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import flexlog
from flexlog import AsyncClient, Client, Log, SeqNum
from mocks import APPENDED, Script, response, serve
from nodes import Node
from proxy import proxy_to

SILENT_STREAM = b"HTTP/1.1 200 OK\r\n\r\n"


def round_trips(log: Log, name: object) -> None:
    for text in (f"{name} {index}" for index in range(20)):
        assert log.read(log.append(text)).text == text


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("has_hooks", [True, False])
def test_forked_children_leave_the_connections_to_the_parent(
    client: Client, log: Log, has_hooks: bool, caplog: pytest.LogCaptureFixture
) -> None:
    fork: Callable[[], int] = os.fork if has_hooks else ctypes.PyDLL(None).fork
    first = log.append("first")
    with closing(log.follow()) as records:
        assert next(records).number == first
        second = log.append("second")
        children = []
        for child in range(4):
            if pid := fork():
                children.append(pid)
                continue
            try:
                if child:
                    assert next(records).number == second
                    round_trips(log, child)
                client.close()
                os._exit(0)
            finally:
                os._exit(1)
        round_trips(log, "parent")
        assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 4
        log.append("last")
        assert [next(records) for _ in range(82)] == list(log.records(second))
    assert not caplog.records


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_fork_while_another_thread_loads_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    parent, loading, forked = os.getpid(), threading.Event(), threading.Event()

    def load() -> None:
        if os.getpid() != parent:
            os._exit(0)
        loading.set()
        forked.wait()
        raise ssl.SSLError

    monkeypatch.setattr(ssl, "create_default_context", load)
    with serve(Script(b"")) as address, Client(f"https://{address}") as client, ThreadPoolExecutor() as threads:
        threads.submit(client.status)
        loading.wait()
        if not (child := os.fork()):
            try:
                signal.alarm(60)
                client.status()
            finally:
                os._exit(1)
        forked.set()
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("clock", ["monotonic", "time"])
def test_a_thawed_child_appends_once_behind_a_gateway_that_forgets(node: Node, log: Log, clock: str) -> None:
    with proxy_to(node) as gateway:
        if not (child := os.fork()):
            try:
                own = Client(gateway.url).color(log.name)
                own.append("before")
                signal.raise_signal(signal.SIGSTOP)
                now = getattr(time, clock)
                setattr(time, clock, lambda: now() + 1200)
                own.append("after")
                os._exit(0)
            finally:
                os._exit(1)
        assert os.WIFSTOPPED(os.waitpid(child, os.WUNTRACED)[1])
        gateway.known.clear()
        os.kill(child, signal.SIGCONT)
        assert os.waitpid(child, 0)[1] == 0
    assert [(record.text, len(record.tags)) for record in log.records()] == [("before", 0), ("after", 0)]


def test_threads_share_a_client(log: Log) -> None:
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(16) as threads:
            list(threads.map(round_trips, [log] * 32, range(32)))
    finally:
        sys.setswitchinterval(interval)
    assert log.stats().count == 32 * 20


def test_event_loops_share_a_client(node: Node, log: Log) -> None:
    client = AsyncClient(node.url)

    async def append(name: int) -> dict[SeqNum, str]:
        texts = [f"{name} {index}" for index in range(70)]
        return dict(zip(await asyncio.gather(*map(client.color(log.name).append, texts)), texts, strict=True))

    with ThreadPoolExecutor(2) as threads:
        parts = list(threads.map(lambda name: asyncio.run(append(name)), range(4)))
    asyncio.run(client.close())
    assert sorted(pair for part in parts for pair in part.items()) == [(it.number, it.text) for it in log.records()]


def test_a_blocking_iterator_outlives_an_event_loop(log: Log) -> None:
    log.append_batch(["a", "b"])
    records = log.records()

    async def first() -> str:
        return next(records).text

    assert [asyncio.run(first()), *(record.text for record in records)] == ["a", "b"]


def test_the_answer_to_a_cancelled_request_reaches_no_other(node: Node, log: Log) -> None:
    abandoned, wanted = log.append_batch(["abandoned", "wanted"])

    async def main() -> None:
        async with AsyncClient(node.url) as client:
            shared = client.color(log.name)
            for steps in range(100):
                tasks = [asyncio.create_task(shared.read(abandoned)) for _ in range(3)]
                for _ in range(steps % 12):
                    await asyncio.sleep(0)
                cancelled = [task.cancel() for task in tasks]
                await asyncio.wait(tasks)
                assert [task.cancelled() for task in tasks] == cancelled
                assert (await shared.read(wanted)).number == wanted

    asyncio.run(main())


def test_a_connection_is_not_reused_after_a_timeout() -> None:
    with serve(script := Script(b"")) as address, Client(address, timeout=0.2) as blocking:
        awaited = AsyncClient(address, timeout=0.2)
        for _ in range(2):
            with pytest.raises(flexlog.OutcomeUnknown, match="timed out"):
                blocking.color("a").append("tea")
        with pytest.raises(flexlog.OutcomeUnknown, match="timed out"):
            asyncio.run(awaited.color("a").append("tea"))
    assert script.connections == 3


def test_a_connection_that_the_server_has_closed_is_replaced() -> None:
    with serve(script := Script(APPENDED, keeps_alive=False)) as address, Client(address, retry_for=0) as client:
        number = client.color("a").append("tea")
        script.closed.wait()
        assert client.color("a").append("tea") == number


@pytest.mark.parametrize("closer", ["thread", "signal", "task"])
@pytest.mark.parametrize("answer", [b"", SILENT_STREAM, response(503, "Retry-After: 25")], ids=range(3))
def test_close_ends_a_follower_at_once(answer: bytes, closer: str, caplog: pytest.LogCaptureFixture) -> None:
    script = Script(answer)

    def signal_until(ended: threading.Event, thread: int) -> None:
        script.received.wait()
        # Python does not notice a signal that arrives just before a blocking system call.
        while not ended.wait(0.01):
            signal.pthread_kill(thread, signal.SIGUSR1)

    async def follow(client: AsyncClient) -> list[flexlog.Record]:
        return [record async for record in client.color("a").follow()]

    async def close_by_task(address: str) -> list[flexlog.Record]:
        async with AsyncClient(address) as client:
            follower = asyncio.create_task(follow(client))
            await asyncio.to_thread(script.received.wait)
        return await asyncio.wait_for(follower, 10)

    with serve(script) as address, ThreadPoolExecutor() as threads, Client(address) as client:
        if closer == "task":
            assert asyncio.run(close_by_task(address)) == []
        elif closer == "thread":
            follower = threads.submit(lambda: list(client.color("a").follow()))
            script.received.wait()
            client.close()
            assert follower.result(10) == []
        else:
            previous = signal.signal(signal.SIGUSR1, lambda *_: client.close())
            sender = threads.submit(signal_until, ended := threading.Event(), threading.get_ident())
            start = time.monotonic()
            try:
                assert list(client.color("a").follow()) == []
            finally:
                ended.set()
                sender.result()
                signal.signal(signal.SIGUSR1, previous)
            assert time.monotonic() - start < 10
    assert len(script.requests) == 1
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_close_leaves_an_append_in_doubt_and_refuses_later_calls() -> None:
    with serve(script := Script(b"")) as address, ThreadPoolExecutor() as threads:
        with Client(address, idempotent=True) as client:
            log = client.color("a")
            append = threads.submit(log.append, "tea")
            script.received.wait()
        assert isinstance(append.exception(10), flexlog.OutcomeUnknown)
        for call in log.tail, lambda: next(log.follow()):
            with pytest.raises(RuntimeError, match="has been closed"):
                call()
