#!/usr/bin/env python3
"""Compares the client's processor time for an append in Python with that of redis-py for XADD.

    pip install ./python redis
    bench/python_client.py target/release/flexlog

Starts a node and `redis-server` on loopback. The clients take turns, so that a drift of the machine affects both alike.
Exits with 1 if a median ratio is above the target.
"""

import argparse
import asyncio
import inspect
import json
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import flexlog
import redis
import redis.asyncio

TARGET = 2
HOST = "127.0.0.1"
PAYLOAD = b"x" * 100
ROUNDS = 9
CALLS = 1000


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


@contextmanager
def server(command: list[str], ready: str) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            if not any(ready in line for line in process.stdout or ()):
                sys.exit(f"{command[0]} did not start")
            yield
        finally:
            process.kill()


async def microseconds(call: Callable[[], object]) -> float:
    """User and system time of this process for one call, after one that opens the connection."""
    first = call()
    if inspect.isawaitable(first):
        await first
    is_async = inspect.isawaitable(first)
    start = time.process_time()
    for _ in range(CALLS):
        result = call()
        if is_async:
            await result  # type: ignore[misc]
    return (time.process_time() - start) / CALLS * 1e6


async def compare(append: Callable[[], object], xadd: Callable[[], object]) -> dict[str, float]:
    pairs = [(await microseconds(append), await microseconds(xadd)) for _ in range(ROUNDS)]
    ratios = [ours / theirs for ours, theirs in pairs]
    return {
        "append_us": round(statistics.median(ours for ours, _ in pairs), 1),
        "xadd_us": round(statistics.median(theirs for _, theirs in pairs), 1),
        "ratio": round(statistics.median(ratios), 2),
        "ratio_min": round(min(ratios), 2),
        "ratio_max": round(max(ratios), 2),
    }


async def measure(url: str, redis_port: int) -> dict[str, dict[str, float]]:
    with flexlog.Client(url) as client, redis.Redis(host=HOST, port=redis_port) as peer:
        log = client.color("bench")
        blocking = await compare(lambda: log.append(PAYLOAD), lambda: peer.xadd("bench", {"data": PAYLOAD}))
        async with flexlog.AsyncClient(url) as ours, redis.asyncio.Redis(host=HOST, port=redis_port) as theirs:
            color = ours.color("bench")
            awaited = await compare(lambda: color.append(PAYLOAD), lambda: theirs.xadd("bench", {"data": PAYLOAD}))
        assert log.stats().count == peer.xlen("bench") == 2 * ROUNDS * (CALLS + 1)
    return {"blocking": blocking, "asyncio": awaited}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("flexlog", help="the program")
    parser.add_argument("--dir", default="/dev/shm", help="where the node keeps its data [%(default)s]")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.dir) as folder:
        url = f"{HOST}:{free_port()}"
        node = [options.flexlog, "up", "--dir", f"{folder}/log", "--listen", f"{HOST}:0", "--http", url]
        with server([*node, "--shards", "1", "--area-limit", "64MiB", "--segment", "8MiB"], "http"):
            port = free_port()
            peer = ["redis-server", "--bind", HOST, "--port", str(port), "--save", "", "--dir", folder]
            with server(peer, "Ready to accept"):
                results = asyncio.run(measure(url, port))
    print(json.dumps({"python": sys.version.split()[0], "redis_py": redis.__version__, **results}, indent=2))
    sys.exit(any(result["ratio"] > TARGET for result in results.values()))


if __name__ == "__main__":
    main()
