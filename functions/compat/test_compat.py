"""Compares the outcomes of the programs under each SDK with the right ones. `-k typescript` selects a language."""

import functools
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from known import KNOWN
from processes import worker
from runs import Faults, Run, running, stuck

RELEASES = ["0.1.1", "0.1.2"]
NEW = "new"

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


def exchanged(language: str, old: str, new: str) -> Faults:
    """The retry comes before the pauses end, so it cannot hide that a replay gets stuck."""
    with deployed(language, old) as run:
        calls = run.until_paused()
        left = stuck(calls)
        run.replace_handler(new)
        run.retry(left)
        run.resume(calls)
        return run.faults(calls)


def lasting(language: str, release: str) -> set[str]:
    return {name for known in KNOWN[language, release] if known.is_lasting for name in known.programs}


def check(faults: Faults, *, wrong: Set[str] = frozenset(), exempt: Set[str] = frozenset()) -> None:
    """The programs in `wrong` must have a fault, and those in `exempt` may have one."""
    assert faults, "no program has run"
    lines = [f"{name}: known.py lists it, but it has no fault" for name in sorted(wrong) if not faults.get(name)]
    for name, fault in faults.items():
        if fault and name not in wrong and name not in exempt:
            lines.append(f"{name}: {fault.kind}: {fault.detail}")
    if lines:
        pytest.fail("\n".join(lines), pytrace=False)


@pytest.mark.parametrize("release", RELEASES)
def test_a_release_has_only_its_known_faults(language: str, release: str, report: Report) -> None:
    outcomes = alone(language, release)
    report(f"{release} straight through", outcomes.straight)
    report(f"{release} with a replay", outcomes.replayed)
    entries = KNOWN[language, release]
    check(outcomes.straight, wrong={name for known in entries if not known.needs_replay for name in known.programs})
    check(outcomes.replayed, wrong={name for known in entries for name in known.programs})


def test_each_program_works_with_some_release(language: str) -> None:
    outcomes = [alone(language, release).straight for release in RELEASES]
    assert [name for name in outcomes[0] if all(faults[name] for faults in outcomes)] == []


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
    faults = exchanged(language, release, NEW)
    report(f"{release} exchanged for new", faults)
    check(faults, exempt=lasting(language, release))


def test_new_sdk_finishes_stuck_calls(language: str, report: Report) -> None:
    faults = alone(language, "0.1.2").upgraded
    report("stuck with 0.1.2, retried with new", faults)
    check(faults)


def test_0_1_2_is_caught_as_a_stand_in(language: str) -> None:
    outcomes = alone(language, "0.1.2")
    silent_fault = {
        "python": "partial_update: wrong result",
        "typescript": "unawaited_effect_is_retried: wrong effects",
    }
    with pytest.raises(pytest.fail.Exception, match=silent_fault[language]):
        check(outcomes.straight)
    with pytest.raises(pytest.fail.Exception, match=r"rotating_\w+: stuck"):
        check(outcomes.replayed)


@exhaustive
def test_0_1_2_is_caught_when_it_takes_over(language: str, report: Report) -> None:
    faults = exchanged(language, "0.1.1", "0.1.2")
    report("0.1.1 exchanged for 0.1.2", faults)
    with pytest.raises(pytest.fail.Exception, match="random_trace_id_is_logged: stuck"):
        check(faults, exempt=lasting(language, "0.1.1"))
