"""What every language must do. Each case holds whether or not the code is killed at every step."""

import time
from collections.abc import Callable
from typing import Any

import pytest

from flexlog_functions import Cancelled, Failed, Stuck
from processes import operate
from systems import Driver, Step, eventually

Case = Callable[[Driver], None]

CASES: list[Case] = []
CASES_WITHOUT_KILLS: list[Case] = []
"""Those that have no step to die at, or too many."""

NEVER = 3600
CANCELLED = {"fail": "cancelled"}
# FNV-1a of the effects' names.
HASHES = {"mail": 0xEC90E52E, "foobar": 0xBF9CF968}


def case(function: Case) -> Case:
    CASES.append(function)
    return function


def case_without_kills(function: Case) -> Case:
    CASES_WITHOUT_KILLS.append(function)
    return function


def do(kind: str, **members: Any) -> Step:
    return {"do": kind, **members}


def value(constant: Any) -> Step:
    return do("value", value=constant)


def seq(*steps: Step) -> Step:
    return do("seq", steps=steps)


def attempt(step: Step) -> Step:
    return do("try", step=step)


def effect(name: str, **retry: float) -> Step:
    return do("effect", name=name, retry=retry) if retry else do("effect", name=name)


def sleep(seconds: float) -> Step:
    return do("sleep", seconds=seconds)


def write(driver: Driver, key: str, step: Step) -> Step:
    return do("write", table=driver.name, key=key, step=step)


def read(driver: Driver, key: str) -> Step:
    return do("read", table=driver.name, key=key)


def increment(driver: Driver, key: str) -> Step:
    return write(driver, key, do("sum", steps=[read(driver, key), value(1)]))


def assert_attempts(driver: Driver, name: str, count: int) -> None:
    """The effect had one idempotency key, and `count` attempts besides those that a kill has interrupted."""
    reports = driver.reports.of(name)
    assert len({report.once for report in reports}) == 1, reports
    assert len(reports) > count if driver.is_killing else len(reports) == count, reports


@case
def tables(driver: Driver) -> None:
    writes = do("all", steps=[write(driver, key, value(key)) for key in ["aé", "a", "b"]])
    scan = do("scan", table=driver.name, prefix="a", limit=1)
    deletion = do("delete", table=driver.name, key="b")
    steps = seq(
        read(driver, "a"), writes, deletion, read(driver, "b"), do("sync"), scan, scan | {"after": "a", "limit": 2}
    )
    pages = [{"entries": [["a", "a"]], "next": "a"}, {"entries": [["aé", "aé"]], "next": None}]
    assert driver.run(steps) == [None, ["aé", "a", "b"], None, None, None, *pages]
    assert driver.table() == {"a": "a", "aé": "aé"}


@case
def values_stay_exact(driver: Driver) -> None:
    exact = {"": [0.1 + 0.2, 1.7976931348623157e308, 5e-324, 2**53 - 1, -1, None, False], 'é\n"😀\u2028': {"a": []}}
    driver.reports.script("mail", {"done": exact})
    steps = seq(write(driver, "k", effect("mail")), do("call", step=value(exact)), read(driver, "k"))
    assert driver.run(steps) == [exact] * 3
    assert driver.table() == {"k": exact}


@case
def keyed_calls_run_once_and_in_order(driver: Driver) -> None:
    add = do("call", key=driver.name, step=seq(do("key"), increment(driver, "count")))
    assert driver.run(do("all", steps=[add, add])) == [[driver.name, 1], [driver.name, 2]]
    assert driver.table() == {"count": 2}


@case
def errors_reach_the_caller(driver: Driver) -> None:
    failure = do("call", step=do("fail", message="no funds"))
    cycle = do("call", key=driver.name, step=do("call", key=driver.name, step=value(1)))
    with pytest.raises(Failed, match=r"^in the end$"):
        driver.run(seq(write(driver, "k", seq(attempt(failure), attempt(cycle))), do("fail", message="in the end")))
    assert driver.table() == {"k": [{"fail": "failed", "message": "no funds"}, {"fail": "deadlock"}]}


@case
def sends_and_delayed_calls(driver: Driver) -> None:
    send = do("send", after=0.2, step=seq(do("now"), increment(driver, "sent")))
    began, sent, called = driver.run(seq(do("now"), send, do("call", after=0.3, step=do("now"))))
    sent_at, count = driver.result(sent)
    assert sent_at >= began + 200
    assert called >= began + 300
    assert count == 1
    assert driver.table() == {"sent": 1}


@case
def each_effect_has_its_own_key(driver: Driver) -> None:
    call = driver.start(seq(do("id"), effect("mail"), do("all", steps=[effect("foobar"), effect("mail")])))
    assert driver.result(call) == [call, "mail", ["foobar", "mail"]]
    # The call has an idempotency key, which another application may get too.
    salt = int(driver.reports.of("mail")[0].once.split("-")[1], 16) ^ HASHES["mail"]
    assert salt != 0
    for name, count in ("mail", 2), ("foobar", 1):
        keys = [report.once for report in driver.reports.of(name)]
        assert set(keys) == {f"{call}-{HASHES[name] ^ salt:08x}-{index}" for index in range(count)}
        assert driver.is_killing or len(keys) == count


@case
def effects_are_retried_until_they_succeed(driver: Driver) -> None:
    driver.reports.script("mail", {"fail": "down"}, {"fail": "busy", "after": 0.3}, {"done": 7})
    began, result, ended = driver.run(seq(do("now"), effect("mail", first=0.01), do("now")))
    assert result == 7
    assert ended >= began + 300
    assert_attempts(driver, "mail", 3)


@case
def effects_fail_for_good(driver: Driver) -> None:
    driver.reports.script("declined", {"fail": "card declined", "final": True})
    driver.reports.script("broken", {"fail": "still down"})
    declined, broken = driver.run(seq(attempt(effect("declined")), attempt(effect("broken", attempts=3, first=0.01))))
    assert declined == {"fail": "failed", "message": "card declined"}
    assert broken["fail"] == "failed"
    assert "still down" in broken["message"]
    assert_attempts(driver, "declined", 1)
    # The attempt that was killed counts too, and so may one that was sent to the dying process.
    assert len(driver.reports.of("broken")) in ((2, 3) if driver.is_killing else (3,))
    assert len(set(driver.reports.of("broken"))) == 1


@case_without_kills
def an_attempt_times_out(driver: Driver) -> None:
    driver.reports.script("mail", None, {"done": 1})
    assert driver.run(effect("mail", timeout=1, first=0.01)) == 1
    assert len(driver.reports.of("mail")) >= 2
    assert len(set(driver.reports.of("mail"))) == 1


@case
def time_and_randomness_survive_replays(driver: Driver) -> None:
    drawn = write(driver, "drawn", seq(do("now"), do("random"), do("random")))
    until = do("sleep_until", step=do("sum", steps=[do("now"), value(200)]))
    earliest = time.time() * 1000 - 1000
    # The first sleep is long enough to suspend a stream.
    result = driver.run(seq(drawn, sleep(1.3), do("now"), until, do("now"), do("call", step=do("random"))))
    (began, first, second), _, slept, _, ended, callees = result
    assert earliest <= began <= slept - 1300
    assert slept + 200 <= ended <= time.time() * 1000 + 1000
    assert len({first, second, callees}) == 3
    assert driver.table() == {"drawn": [began, first, second]}


@case
def promises_are_settled_from_outside(driver: Driver) -> None:
    call = driver.start(do("all", steps=[do("promise"), attempt(do("promise")), effect("waiting")]))
    driver.reports.await_reply("waiting")
    driver.reject(f"{call}-1", "refused")
    driver.resolve(f"{call}-0", {"approved": True})
    assert driver.result(call) == [{"approved": True}, {"fail": "failed", "message": "refused"}, "waiting"]


@case
def a_race_has_one_winner_and_drops_the_loser(driver: Driver) -> None:
    driver.reports.script("hangs", None)
    races = [
        [do("promise"), sleep(0.05)],
        [effect("mail"), sleep(NEVER)],
        [effect("hangs"), do("call", step=value(5))],
        [do("call", after=NEVER, step=write(driver, "late", value(1))), sleep(0)],
    ]
    assert driver.run(seq(*(do("race", steps=steps) for steps in races))) == [[1, None], [0, "mail"], [1, 5], [1, None]]
    assert_attempts(driver, "mail", 1)
    assert driver.table() == {}


@case
def every_wait_for_a_signal_gets_its_first_value(driver: Driver) -> None:
    call = driver.start(seq(do("signal", name="a"), do("signal", name="a")))
    driver.signal(call, "a", 7)
    assert driver.result(call) == [7, 7]


@case_without_kills
def a_loop_over_a_signal_is_stuck_before_its_second_effect(driver: Driver) -> None:
    call = driver.start(seq(*[do("signal", name="a"), effect("credit")] * 25))
    driver.signal(call, "a", 7)
    with pytest.raises(Stuck, match="in a loop"):
        driver.result(call)
    assert_attempts(driver, "credit", 1)


@case
def messages_are_taken_once_and_in_order(driver: Driver) -> None:
    line = do("receive", name="line")
    call = driver.start(seq(line, do("all", steps=[line, line]), do("receive", name="other"), line))
    for key, name, text in ["1", "other", "x"], ["2", "line", "a"], ["2", "line", "a"], ["3", "line", "a"]:
        driver.send_message(call, name, text, key)
    sends = [do("send_message", name="line", value=text, step=value(call)) for text in "bc"]
    assert driver.run(seq(*sends)) == [None, None]
    assert driver.result(call) == ["a", ["a", "b"], "x", "c"]


@case
def a_wait_that_loses_a_race_takes_no_message(driver: Driver) -> None:
    line = do("receive", name="line")
    send = do("send_message", name="line", value="a", step=do("id"))
    race = do("race", steps=[line, sleep(0)])
    steps = seq(race, send, do("race", steps=[sleep(NEVER), line]), race, send, line)
    assert driver.run(steps) == [[1, None], None, [1, "a"], [1, None], None, "a"]


@case
def a_cancellation_reaches_callees_once(driver: Driver) -> None:
    callee = seq(attempt(seq(effect("waiting"), sleep(NEVER))), effect("undo"))
    call = driver.start(seq(write(driver, "k", do("call", step=callee)), do("promise")))
    driver.reports.await_reply("waiting")
    driver.cancel(call)
    # The callee has caught its own cancellation, so the caller's next operation fails.
    with pytest.raises(Cancelled):
        driver.result(call)
    assert driver.table() == {"k": [CANCELLED, "undo"]}
    assert_attempts(driver, "undo", 1)


@case
def a_shield_defers_a_cancellation(driver: Driver) -> None:
    shielded = do("shielded", step=seq(do("all", steps=[do("promise"), effect("waiting")]), effect("refund")))
    call = driver.start(seq(shielded, attempt(sleep(NEVER)), sleep(0)))
    driver.reports.await_reply("waiting")
    driver.cancel(call)
    driver.resolve(f"{call}-0", 1)
    assert driver.result(call) == [[[1, "waiting"], "refund"], CANCELLED, None]
    assert_attempts(driver, "refund", 1)


@case
def a_function_cancels_another(driver: Driver) -> None:
    call = driver.start(do("cancel", step=write(driver, "id", do("send", step=do("promise")))))
    assert driver.result(call) is None
    with pytest.raises(Cancelled):
        driver.result(driver.table()["id"])


@case
def records_are_appended_once(driver: Driver) -> None:
    records: list[dict[str, Any]] = [{"text": "é", "tags": ["a", "b"]}, {"base64": "/wA=", "tags": []}]
    last = {"text": "last", "tags": []}
    appends = [do("append", color=driver.name, records=batch) for batch in (records, [last])]
    assert driver.run(seq(*appends)) == [None, None]
    operate(driver.system.worker, "consumer", "set", driver.name, "--color", driver.name, "--function", "consume")

    def consumed() -> list[dict[str, Any]] | None:
        found = [record for record in driver.table("consumed").values() if record["color"] == driver.name]
        return found if len(found) >= 3 and any(record.get("text") == "last" for record in found) else None

    found = sorted(eventually(consumed), key=lambda record: [int(part) for part in record["number"].split(".")])
    contents = [{name: record[name] for name in ("text", "base64", "tags") if name in record} for record in found]
    assert contents == [*records, last]
    operate(driver.system.worker, "consumer", "rm", driver.name)


@case_without_kills
def a_bug_makes_the_call_stuck(driver: Driver) -> None:
    with pytest.raises(Stuck):
        driver.run(attempt(do("bug")))


@case_without_kills
def many_callees_are_joined(driver: Driver) -> None:
    assert driver.run(do("all", steps=[do("call", step=value(index)) for index in range(50)])) == list(range(50))
