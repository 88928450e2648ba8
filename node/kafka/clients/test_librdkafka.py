"""librdkafka's own integration tests. `$LIBRDKAFKA` is its folder, with the tests built."""

import os
import re
import subprocess
import warnings
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from brokers import broker

# Quick mode leaves out all or most of these. They take longest, so they start first.
FULL = "0077 0102 0103 0018 0026 0050 0061 0082 0089 0122 0132"
QUICK = """
0001 0002 0003 0005 0007 0008 0011 0012 0013 0014 0015 0016 0017 0019 0020 0021 0022 0029 0030 0031 0033 0034 0035 0036
0038 0039 0040 0041 0042 0044 0045 0048 0051 0053 0054 0056 0057 0059 0060 0063 0064 0065 0067 0069 0070 0073 0083
0084 0085 0086 0090 0091 0093 0099 0110 0112 0113 0114 0118 0123 0125 0127 0129 0130 0137 0140
"""
# These break or delay their own connections.
SOCKEM = "0049 0068 0075 0076 0088 0094"
NO_AUTO_CREATE = "0045 0107 0111"
# It bounds latencies, such as a commit's to 50 ms. So it runs last, alone and in full.
ALONE = "0055"
# The parts of 0081 that need no ACLs, SCRAM or broker settings.
ADMIN = """
unclean_destroy CreateTopics DeleteTopics CreatePartitions DescribeConfigs DeleteRecords ListConsumerGroups
DescribeConsumerGroups DescribeTopics DescribeCluster DeleteGroups DeleteConsumerGroupOffsets ListOffsets
AlterConsumerGroupOffsets ListConsumerGroupOffsets
"""


class Case(NamedTuple):
    number: str
    scenario: str = "default"
    part: str = ""


TESTS = {
    **{number: Case(number) for number in f"{FULL} {SOCKEM} {QUICK}".split()},
    **{f"{number}-noautocreate": Case(number, "noautocreate") for number in NO_AUTO_CREATE.split()},
    **{f"0081-{part}": Case("0081", part=f"do_test_{part}") for part in ADMIN.split()},
    ALONE: Case(ALONE),
}
AT_ONCE = 8
# What a test prints when it fails with a correct broker.
RACES = (
    # A bound on a duration. Those of 0102 leave a busy machine little room.
    ": expected duration ",
    # 0033 deletes its topics through a consumer whose metadata refresh creates missing ones. Its second half sees them.
    "roundrobin: multiple regex 1&2 matches: got unexpected topic match",
)

Run = subprocess.CompletedProcess[str]


def run(case: Case, folder: Path) -> Run:
    """Each test has its own broker, because some list all groups or topics."""
    source = Path(os.environ["LIBRDKAFKA"])
    words = [str(source / "tests/test-runner"), "-p1", "-L", "-s", case.scenario]
    words += [] if case.number in f"{FULL} {ALONE}" else ["-Q"]
    words += [] if case.number in SOCKEM else ["-E"]
    # 0053 reads ../src/statistics_schema.json.
    for name in ("bin", "tests"):
        (folder / name).mkdir(parents=True)
    (folder / "src").symlink_to(source / "src")
    (folder / "bin/kafka-topics.sh").symlink_to(Path(__file__).with_name("kafka_topics.py"))
    options = ["--kafka-partitions", "4", "--kafka-auto-create", "true" if case.scenario == "default" else "false"]
    with TemporaryDirectory(dir=folder) as data, broker(Path(data), *options) as (_, address):
        (folder / "tests/test.conf").write_text(f"bootstrap.servers={address}\ntest.timeout.multiplier=4\n")
        variables = {"TESTS": case.number, "SUBTESTS": case.part, "KAFKA_PATH": str(folder), "BROKERS": address}
        variables["TEST_KAFKA_VERSION"] = "3.9.0"
        return subprocess.run(
            words,
            cwd=folder / "tests",
            env=variables | {"LD_LIBRARY_PATH": f"{source}/src:{source}/src-cpp", "PATH": os.environ["PATH"]},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
            timeout=500,
            check=False,
        )


def run_with_repeats(test: str, folder: Path) -> Run:
    """Repeats a test that has lost one of the `RACES`, at most twice."""
    done = run(TESTS[test], folder / test)
    for repeat in (1, 2):
        if done.returncode == 0 or not any(race in done.stdout for race in RACES):
            break
        warnings.warn(f"test {test} is repeated: {done.stdout[-1000:]}", stacklevel=1)
        done = run(TESTS[test], folder / f"{test}-{repeat}")
    return done


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[dict[str, Future[Run]]]:
    folder = tmp_path_factory.mktemp("librdkafka")
    with ThreadPoolExecutor(AT_ONCE) as pool:
        selected = {item.name for item in request.session.items} - {f"test_passes[{ALONE}]"}
        yield {it: pool.submit(run_with_repeats, it, folder) for it in TESTS if f"test_passes[{it}]" in selected}


@pytest.mark.parametrize("test", TESTS)
def test_passes(runs: dict[str, Future[Run]], test: str, tmp_path: Path) -> None:
    done = run_with_repeats(test, tmp_path) if test == ALONE else runs[test].result()
    assert done.returncode == 0, done.stdout[-6000:]
    number, _, part = TESTS[test]
    assert not part or re.search(rf"{part}:.*: PASS", done.stdout), f"the part was skipped: {done.stdout[-3000:]}"
    assert re.search(rf" {number}_\w+ +\| +PASSED", done.stdout), f"it was skipped: {done.stdout[-3000:]}"
