"""The Python package `flexlog`. `client.py URL` prints `ok`; the cluster has no rights."""

import asyncio
import sys
import time
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import TypeVar

import flexlog
from flexlog import Compaction, NewRecord, SeqNum

URL, NAME = sys.argv[1], f"python/{time.time_ns()}"
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00"
E = TypeVar("E", bound=flexlog.Error)


def fails(kind: type[E], call: Callable[[], object]) -> E:
    try:
        call()
    except kind as error:
        assert isinstance(error, flexlog.Error) and error.code and error.detail and hasattr(error, "next_step")
        return error
    raise AssertionError(f"no {kind.__name__}")


with flexlog.Client([URL], token="any", tls=None, timeout=60, retry_for=30, idempotent=False) as client:
    log: flexlog.Log = client.color(NAME)
    fails(flexlog.NoSuchColor, log.info)
    color: flexlog.Color = log.create(owner="root", width=1, max_age=timedelta(days=7), max_bytes=1 << 30)
    assert (color.name, color.owner, color.shards, color.max_age, color.max_bytes) == (
        NAME,
        "root",
        (1,),
        timedelta(days=7),
        1 << 30,
    )
    assert log.set_retention(max_age=None).max_age is None and log.info().max_bytes == 1 << 30

    first = log.append('{"a": 1}', tags=["ann"], if_last={"ann": None}, traceparent=TRACE)
    assert SeqNum.parse(str(first)) == first == SeqNum(first.epoch, first.counter)
    record: flexlog.Record = log.read(str(first))
    assert (record.number, record.json(), record.tags, record.traceparent) == (first, {"a": 1}, ("ann",), TRACE)
    assert record.time and abs(datetime.now(timezone.utc) - record.time) < timedelta(hours=1)
    second, third = log.append_batch([b"\0\xff", NewRecord("two", tags=["bob"])], if_tail=log.tail())
    assert first.next() == second < third
    assert [record.data for record in log.records(second, upto=third)] == [b"\0\xff", b"two"]
    assert [record.text for record in log.records(tag="bob")] == ["two"] == [last.text for last in [log.last()] if last]
    assert len(list(log.records(datetime(2020, 1, 1, tzinfo=timezone.utc)))) == 3
    assert fails(flexlog.ConditionFailed, lambda: log.append("no", tags=["ann"], if_last={"ann": None})).met == first
    assert log.append("once", idempotency_key="k") == log.append("once", idempotency_key="k")
    fails(flexlog.InvalidRequest, lambda: log.append(b"x" * (2 << 20)))
    fails(flexlog.NoSuchRecord, lambda: log.read(SeqNum(first.epoch, 10**6)))
    numbers = client.append_atomic({NAME: ["both"], f"{NAME}-other": ["both"]})
    assert next(log.follow(last=1)).number == numbers[NAME][0]

    log.trim(first)
    log.trim(third, tag="bob")
    assert fails(flexlog.Trimmed, lambda: log.read(first)).point == first
    assert next(log.follow(first, skip_trimmed=True)).number == second
    stats: flexlog.Stats = log.stats()
    assert (stats.count, stats.bytes, stats.first, stats.last, stats.tail) == (3, 10, second, numbers[NAME][0], log.tail())
    assert stats.first_time and stats.last_time and stats.first_time <= stats.last_time
    assert [color.stats and color.stats.count for color in client.colors(stats=True) if color.name == NAME] == [3]
    assert client.status()["healthy"]
    log.delete()

    mail = client.color(f"{NAME}-mail")
    assert mail.create(labels={"team": "shop"}).labels == {"team": "shop"}
    mail.replace_labels({"team": "shop"}, {"team": "billing"})
    assert fails(flexlog.ConditionFailed, lambda: mail.replace_labels({}, {})).labels == mail.labels() == {"team": "billing"}
    record = mail.read(mail.append("one", headers=[("to", b"\xff"), ("to", None)], tags=[f"t{count}" for count in range(64)]))
    assert (list(record.headers), record.header("to"), len(record.tags)) == ([("to", b"\xff"), ("to", None)], None, 64)

    users, policy = client.color(f"{NAME}-users"), Compaction()
    users.create(compaction=policy)
    before = users.tombstone_horizon()
    users.append_batch([policy.record(*pair) for pair in (("a", "1"), ("b", "1"), ("a", "2"), ("b", None))])
    while len(records := list(users.records())) > 2:
        time.sleep(0.3)
    assert [record.text for record in records] == ["2", ""] and not users.tombstone_horizon().has_overtaken(before, "0.0")
    users.set_compaction(None)

for name in ("Denied", "Full", "OutcomeUnknown", "OverLimit", "Unauthenticated", "Unavailable"):
    assert issubclass(getattr(flexlog, name), flexlog.Error)


async def main() -> None:
    async with flexlog.AsyncClient(URL, idempotent=True) as client:
        log: flexlog.AsyncLog = client.color(NAME)
        await log.append("one")
        async for record in log.follow(last=1):
            if record.text == "two":
                break
            await log.append("two")
        assert [record.text async for record in log.records()] == ["one", "two"]


asyncio.run(main())
print("ok")
