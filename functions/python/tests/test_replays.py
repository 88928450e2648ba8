"""A call that goes on in another process, after any step, equals one that is never replayed."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import programs
from programs import Job, Turn

IS_EXHAUSTIVE = bool(os.environ.get("FLEXLOG_EXHAUSTIVE"))
FIRST_SEED = int(os.environ.get("FLEXLOG_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + (150 if IS_EXHAUSTIVE else 12))
# The steps of a call go to these processes in turn.
PROCESSES = 20 if IS_EXHAUSTIVE else 2


def in_new_process(jobs: list[Job], **variables: str) -> list[list[Turn]]:
    command = [sys.executable, programs.__file__]
    output = subprocess.check_output(command, input=json.dumps(jobs).encode(), env=os.environ | variables)
    runs: list[list[Turn]] = json.loads(output)
    return runs


def pairs_of_runs(is_released: bool, **variables: str) -> Iterator[tuple[int, list[Turn], list[Turn]]]:
    """For each seed and step: the run without a replay, and the run that was replayed up to that step."""
    jobs = [Job(seed=seed, is_released=is_released, journal=[]) for seed in SEEDS]
    first = dict(zip(SEEDS, in_new_process(jobs, PYTHONHASHSEED="0", **variables), strict=True))
    for seed, turns in first.items():
        assert "end" in turns[-1][1][-1], f"seed {seed}"
    for process in range(PROCESSES):
        jobs = [
            Job(seed=seed, is_released=is_released, journal=[answer for answer, _ in turns[1 : step + 1]])
            for seed, turns in first.items()
            for step in range(process, len(turns), PROCESSES)
        ]
        for job, turns in zip(jobs, in_new_process(jobs, PYTHONHASHSEED=str(process + 1)), strict=True):
            yield job["seed"], first[job["seed"]], turns


def without_memos(turns: list[Turn]) -> object:
    """They have hashes of fresh arguments, about which a replay also warns."""
    kept = [(message, [reply for reply in replies if "warning" not in reply]) for message, replies in turns]
    return json.loads(json.dumps(kept), object_hook=lambda fields: fields | {"memo": None})


def test_random_programs_are_the_same_with_and_without_replays() -> None:
    for seed, first, replayed in pairs_of_runs(is_released=False):
        assert without_memos(replayed) == without_memos(first), f"seed {seed}"


def unpack(release: str, folder: Path) -> None:
    command = ["git", "archive", f"{release}:functions/python/src"]
    archive = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True)
    if archive.returncode:
        pytest.skip(f"the git history lacks {release}")
    subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)


def test_calls_that_began_under_0_1_1_finish(tmp_path: Path) -> None:
    unpack("fdda944", tmp_path)
    for seed, first, replayed in pairs_of_runs(is_released=True, PYTHONPATH=str(tmp_path)):
        # The release did not wait for open effects after its last turn.
        assert without_memos(replayed[: len(first) - 1]) == without_memos(first[:-1]), f"seed {seed}"
        assert replayed[-1][1][-1] == first[-1][1][-1], f"seed {seed}"


@pytest.mark.parametrize("release", ["ef68cc7", "362cc85"])
def test_calls_that_began_under_a_later_release_finish(release: str, tmp_path: Path) -> None:
    unpack(release, tmp_path)
    for seed, first, replayed in pairs_of_runs(is_released=False, PYTHONPATH=str(tmp_path)):
        assert without_memos(replayed) == without_memos(first), f"seed {seed}"
