"""librdkafka's own integration tests. `$LIBRDKAFKA` is its folder, with the tests built."""

import os
import re
import subprocess
import warnings
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from brokers import broker

# These make no request in quick mode. They take longest, so they start first.
FULL = "0102 0018 0026 0050 0089 0122 0132"
QUICK = """
0001 0002 0003 0005 0007 0008 0012 0013 0014 0015 0017 0020 0021 0022 0029 0030 0031 0033 0034 0035 0036 0039 0040 0041
0042 0044 0051 0054 0056 0057 0059 0060 0063 0065 0067 0069 0070 0073 0083 0084 0085 0086 0090 0091 0093 0099 0112 0114
0118 0123 0125 0127 0130 0137 0140
"""
TESTS = f"{FULL} {QUICK}".split()
AT_ONCE = 8
# What a test prints when it fails with a correct broker.
RACES = (
    # A bound on a duration. Those of 0102 leave a busy machine little room.
    ": expected duration ",
    # 0033 deletes its topics through a consumer whose metadata refresh creates missing ones. Its second half sees them.
    "roundrobin: multiple regex 1&2 matches: got unexpected topic match",
)

Run = subprocess.CompletedProcess[str]


def run(test: str, folder: Path) -> Run:
    source = Path(os.environ["LIBRDKAFKA"])
    variables = {"TESTS": test, "LD_LIBRARY_PATH": f"{source}/src:{source}/src-cpp", "PATH": os.environ["PATH"]}
    words = [str(source / "tests/test-runner"), "-p1", "-L", "-E", *([] if test in FULL else ["-Q"])]
    return subprocess.run(
        words,
        cwd=folder,
        env=variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        timeout=500,
        check=False,
    )


@contextmanager
def configured_broker(folder: Path) -> Iterator[None]:
    """A broker for the tests that run in this folder."""
    with broker(folder, "--kafka-partitions", "4") as (_, address):
        (folder / "test.conf").write_text(f"bootstrap.servers={address}\ntest.timeout.multiplier=4\n")
        yield


def run_with_repeats(test: str, folder: Path) -> Run:
    """Repeats a test that has lost one of the `RACES`, at most twice, each time with an empty broker."""
    done = run(test, folder)
    for repeat in (1, 2):
        if done.returncode == 0 or not any(race in done.stdout for race in RACES):
            break
        warnings.warn(f"test {test} is repeated: {done.stdout[-1000:]}", stacklevel=1)
        own = folder / f"{test}-{repeat}"
        own.mkdir()
        with configured_broker(own):
            done = run(test, own)
    return done


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[dict[str, Future[Run]]]:
    folder = tmp_path_factory.mktemp("librdkafka")
    with configured_broker(folder), ThreadPoolExecutor(AT_ONCE) as pool:
        selected = {item.name for item in request.session.items}
        yield {it: pool.submit(run_with_repeats, it, folder) for it in TESTS if f"test_passes[{it}]" in selected}


@pytest.mark.parametrize("test", TESTS)
def test_passes(runs: dict[str, Future[Run]], test: str) -> None:
    done = runs[test].result()
    assert done.returncode == 0, done.stdout[-6000:]
    assert re.search(rf" {test}_\w+ +\| +PASSED", done.stdout), f"it was skipped: {done.stdout[-3000:]}"
