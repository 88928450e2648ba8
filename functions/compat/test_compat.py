"""Checks the outcomes of the programs, also of calls that a released SDK began. `-k typescript` selects a language."""

import functools
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from processes import worker
from runs import Faults, Run, running, stuck

RELEASES = ["0.1.1", "0.1.2", "0.1.3"]
NEW = "new"

# The calls that a release harms before their pause, so that no later SDK can end them rightly.
HARMED = {
    ("python", "0.1.1"): {
        # An effect's result is not recorded unless it reads back equal, so a retry repeats the effect.
        "class_of_a_result_is_renamed",
        "httpx_response_is_ignored",
        "lambda_returns_a_named_tuple",
        "requests_downloads_bytes",
        # The generated defaults are not recorded.
        "generated_default_of_a_dataclass",
        "generated_defaults_are_stored",
    },
    ("typescript", "0.1.1"): {
        # An effect's result is not recorded unless it is plain data, so a retry repeats the effect.
        "axios_response_is_destructured",
        "effect_returns_a_map_of_bigints",
        "effect_returns_an_instance_with_a_date",
        "fetch_response_is_ignored",
        # The generated defaults are not recorded.
        "default_time_is_stored",
    },
    # The worker is told not to retry an open effect, so a kill during its attempt loses it.
    ("typescript", "0.1.2"): {"unawaited_effect_is_interrupted"},
}

pytestmark = pytest.mark.parametrize("language", ["python", "typescript"])
exhaustive = pytest.mark.skipif(os.environ.get("FLEXLOG_EXHAUSTIVE") != "1", reason="needs FLEXLOG_EXHAUSTIVE=1")

Report = Callable[[str, Faults], None]


@pytest.fixture
def report(language: str, capsys: pytest.CaptureFixture[str]) -> Report:
    """Prints a line with the counts of the outcomes."""

    def print_counts(title: str, faults: Faults) -> None:
        counts = Counter(fault.kind if fault else "right" for fault in faults.values())
        with capsys.disabled():
            print(f"\n{language}, {title}:", ", ".join(f"{counts[kind]} {kind}" for kind in sorted(counts)), end=" ")

    return print_counts


@contextmanager
def deployed(language: str, sdk: str, *, is_streaming: bool = True) -> Iterator[Run]:
    with tempfile.TemporaryDirectory() as folder, worker(Path(folder)) as address, running(language, address) as run:
        run.deploy(sdk, is_streaming=is_streaming)
        yield run


@dataclass
class Alone:
    """The outcomes with one SDK."""

    straight: Faults
    replayed: Faults
    upgraded: Faults = field(default_factory=dict)
    """Of the calls that it left stuck, after a retry with the new SDK. Only for 0.1.2."""


@functools.cache
def alone(language: str, sdk: str) -> Alone:
    with deployed(language, sdk) as run:
        straight = run.straight_through()
        replayed = run.until_paused()
        run.replace_handler(sdk)
        run.resume(replayed)
        outcomes = Alone(run.faults(straight), run.faults(replayed))
        if sdk == "0.1.2":
            early, late = stuck(straight), stuck(replayed)
            run.replace_handler(NEW)
            run.retry(early + late)
            run.resume(early + late)
            outcomes.upgraded = {f"{name}, straight through": fault for name, fault in run.faults(early).items()}
            outcomes.upgraded |= run.faults(late)
        return outcomes


def exchanged(language: str, release: str) -> Faults:
    """The retry comes before the pauses end, so it cannot hide that a replay gets stuck."""
    with deployed(language, release) as run:
        calls = run.until_paused()
        left = stuck(calls)
        run.replace_handler(NEW)
        run.retry(left)
        run.resume(calls)
        return run.faults(calls)


def check(faults: Faults, *, exempt: Set[str] = frozenset()) -> None:
    """Only the programs in `exempt` may have a fault."""
    assert faults, "no program has run"
    lines = [f"{name}: {fault.kind}: {fault.detail}" for name, fault in faults.items() if fault and name not in exempt]
    if lines:
        pytest.fail("\n".join(lines), pytrace=False)


def test_new_sdk_straight_through(language: str, report: Report) -> None:
    faults = alone(language, NEW).straight
    report("new straight through", faults)
    check(faults)


def test_new_sdk_with_a_replay(language: str, report: Report) -> None:
    faults = alone(language, NEW).replayed
    report("new with a replay", faults)
    check(faults)


@exhaustive
def test_new_sdk_with_a_replay_at_each_step(language: str, report: Report) -> None:
    with deployed(language, NEW, is_streaming=False) as run:
        faults = run.faults(run.straight_through())
    report("new without streaming", faults)
    check(faults)


@pytest.mark.parametrize("release", RELEASES)
def test_new_sdk_takes_over_a_call(language: str, release: str, report: Report) -> None:
    faults = exchanged(language, release)
    report(f"{release} exchanged for new", faults)
    check(faults, exempt=HARMED.get((language, release), set()))


def test_new_sdk_finishes_stuck_calls(language: str, report: Report) -> None:
    faults = alone(language, "0.1.2").upgraded
    report("stuck with 0.1.2, retried with new", faults)
    check(faults)


def test_the_check_finds_the_faults_of_0_1_2(language: str) -> None:
    outcomes = alone(language, "0.1.2")
    silent_fault = {
        "python": "partial_update: wrong result",
        "typescript": "unawaited_effect_is_retried: wrong effects",
    }
    with pytest.raises(pytest.fail.Exception, match=silent_fault[language]):
        check(outcomes.straight)
    with pytest.raises(pytest.fail.Exception, match=r"rotating_\w+: stuck"):
        check(outcomes.replayed)
