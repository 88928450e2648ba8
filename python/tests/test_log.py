"""Each call, against a node that works."""

import asyncio
import inspect
import pickle
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing
from datetime import datetime, timedelta, timezone
from itertools import islice

import pytest
from opentelemetry import trace

import flexlog
from flexlog import Client, Log, NewRecord, SeqNum
from nodes import Node

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
PAYLOADS = [b"", bytes(range(256)), b"a\n\ndata: b\r\n", "one\u2028two\u0085ß".encode(), "\ufeff\u2028".encode()]


def test_numbers_compare_as_the_log_does() -> None:
    texts = ["1.2", "1.9", "1.10", "2.0", "10.1"]
    assert [str(number) for number in sorted(map(SeqNum.parse, reversed(texts)))] == texts
    assert SeqNum.parse("1.10") != SeqNum.parse("1.1")
    assert SeqNum(1, 2**32 - 1).next() == SeqNum(2, 0)
    for text in ["", "1", "1.", "-1.0", "1.0\n", "1.4294967296", "\u0661.\u0660"]:
        with pytest.raises(ValueError, match="not a log number"):
            SeqNum.parse(text)


def test_any_bytes_come_back_by_every_way(log: Log) -> None:
    payloads = [*PAYLOADS, b"\xff" * 1_000_000]
    numbers = [log.append(data) for data in payloads] + log.append_batch(payloads)
    expected = list(zip(numbers, payloads * 2, strict=True))
    assert [(number, log.read(number).data) for number in numbers] == expected
    assert [(record.number, record.data) for record in log.records()] == expected
    with closing(log.follow()) as records:
        assert [(record.number, record.data) for record in islice(records, len(numbers))] == expected


def test_headers_and_64_tags_come_back_by_every_way(client: Client, log: Log) -> None:
    headers = (("k", b"1"), ("", b""), ("a=b", None), ("k", b"\0\xff" * 100_000))
    tags = tuple(map(str, range(64)))
    first = log.read(log.append("a", tags=tags, headers=headers))
    assert (first.headers, first.tags, first.header("k"), first.header("b")) == (headers, tags, headers[3][1], None)
    log.append_batch([first, NewRecord("b", headers={"own": "é"})], headers={"all": None})
    client.append_atomic({log.name: [first, "c"]})
    expected = [headers, (*headers, ("all", None)), (("own", "é".encode()), ("all", None)), headers, ()]
    assert [record.headers for record in log.records()] == expected
    with closing(log.follow()) as records:
        assert [record.headers for record in islice(records, 5)] == expected
    with pytest.raises(flexlog.InvalidRequest, match="64 tags"):
        log.append("a", tags=[*tags, "64"])
    with pytest.raises(TypeError, match="list of"):
        log.append("a", headers=["ab"])  # type: ignore[list-item]


def test_a_compacted_color_has_keys_tombstones_and_a_horizon(log: Log) -> None:
    policy = flexlog.Compaction(key_header="id", min_lag=timedelta(hours=1), max_lag=timedelta(days=2))
    log.create(compaction=policy)
    assert log.compaction() == policy
    log.append_batch([policy.record("a", ""), policy.record("a", None)])
    assert [(it.header("id"), policy.is_tombstone(it)) for it in log.records()] == [(b"a", False), (b"a", True)]
    with pytest.raises(flexlog.InvalidRequest, match="0 to 100"):
        log.set_compaction(flexlog.Compaction(dirty_percent=101))
    log.set_compaction(None)
    assert log.compaction() is None
    before = log.tombstone_horizon()
    log.replace_labels({}, {"flexlog.tombstone-horizon": "1.10@7"})
    after = log.tombstone_horizon()
    assert [after.has_overtaken(before, start) for start in ("1.9", "1.10")] == [True, False]
    assert not after.has_overtaken(after, "0.0")


def test_a_reader_that_compaction_overtakes_gets_all_keys_or_fails(log: Log) -> None:
    policy = flexlog.Compaction(max_lag=timedelta(0))
    log.create(compaction=policy)
    keys = [str(key).encode() for key in range(1100)]
    last = log.append_batch(policy.record(key, key) for key in keys)[-1]

    def replace(key: bytes) -> None:
        log.append_batch([policy.record(key, key)])
        deadline = time.monotonic() + 60
        while log.stats().count > len(keys):
            assert time.monotonic() < deadline
            time.sleep(0.05)

    whole, bounded = log.records(), log.records(upto=last)
    assert next(whole) == next(bounded)
    replace(keys[1050])
    assert {record.data for record in whole} == set(keys[1:])
    with pytest.raises(flexlog.Error, match="compacted while it was read"):
        list(bounded)

    # Old gaps neither fail a range nor move an end.
    assert len(list(log.records(upto=last))) == len(keys) - 1
    whole = log.records()
    replace(next(whole).data)
    assert len(list(whole)) == len(keys) - 1


def test_a_page_from_before_a_round_does_not_count_for_it(log: Log) -> None:
    policy, count = flexlog.Compaction(max_lag=timedelta(0)), 2500
    log.create(compaction=policy)
    records, seen = log.records(), set()
    for first, taken in [(0, 1000), (1500, 1), (0, 500), (2000, 0)]:
        log.append_batch(policy.record(str(key), str(key)) for key in range(first, count))
        deadline = time.monotonic() + 60
        while log.stats().count > count:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        seen |= {next(records).data for _ in range(taken)}
    assert len(seen | {record.data for record in records}) == count


def test_labels_are_replaced_only_if_as_expected(client: Client, log: Log) -> None:
    assert log.create(labels={"team": "a"}).labels == {"team": "a"}
    with pytest.raises(flexlog.ConditionFailed) as failed:
        log.replace_labels({}, {"team": "b"})
    log.replace_labels(failed.value.labels, {"team": "c"})
    assert log.labels() == {"team": "c"}
    assert [color.labels for color in set(client.colors()) if color.name == log.name] == [{"team": "c"}]
    log.replace_labels({"team": "c"}, {})
    assert log.info().labels == {}


@pytest.mark.parametrize("name", ["a/b", ".", "..", "50% + ?#&=", "<b>größe</b>", "%2F", "a/../b"])
def test_any_name_is_a_color_of_its_own(client: Client, name: str) -> None:
    client.color(name).append(name)
    assert [record.text for record in client.color(name).records()] == [name]
    assert name in [color.name for color in client.colors()]


@pytest.mark.parametrize("tag", ["ann", "a=b&c +%", b"\x00\xff="])
def test_tags_and_conditions(log: Log, tag: str | bytes) -> None:
    def after(last: SeqNum | None) -> dict[str, SeqNum | None] | dict[bytes, SeqNum | None]:
        return {tag: last} if isinstance(tag, str) else {tag: last}  # noqa: RUF034

    log.append("untagged")
    assert log.last(tag=tag) is None
    first = log.append("first", tags=[tag], if_last=after(None))
    second, _ = log.append_batch([NewRecord("second", [tag]), "other"], tags=["all"], if_last=after(first))
    with pytest.raises(flexlog.ConditionFailed) as failed:
        log.append("late", tags=[tag], if_last=after(first))
    assert failed.value.met == second
    assert [(it.text, it.tags) for it in log.records(tag=tag)] == [("first", (tag,)), ("second", (tag, "all"))]
    assert log.last(tag=tag) == log.read(second)
    log.trim(first, tag=tag)
    with closing(log.follow(tag=tag)) as records:
        assert next(records).number == second
    for reader in log.records(first, tag=tag), log.follow(first, tag=tag):
        with pytest.raises(flexlog.Trimmed):
            next(reader)

    tail = log.tail()
    assert log.append("next", if_tail=tail) == tail
    with pytest.raises(flexlog.ConditionFailed):
        log.append("late", if_tail=tail)


def test_a_record_that_is_appended_again_keeps_its_time(log: Log) -> None:
    original = log.read(log.append("a"))
    assert log.read(log.append_batch([original])[0]).time == original.time


def test_records_go_over_pages_and_end_where_the_log_did(client: Client, log: Log) -> None:
    before = datetime.now(timezone.utc) - timedelta(minutes=1)
    numbers = log.append_batch(str(index) for index in range(2100))
    assert log.append_batch([]) == []
    seen = []
    for record in log.records():
        seen.append(record.number)
        if len(seen) == 1:
            log.append("meanwhile")
    assert seen == numbers
    assert [record.text for record in log.records(numbers[9], upto=str(numbers[11]))] == ["9", "10", "11"]
    assert next(log.records(before)).number == numbers[0]
    with closing(log.follow(last=2)) as records:
        assert [record.text for record in islice(records, 2)] == ["2099", "meanwhile"]
    copy = client.color("copy")
    copy.append_batch(log.records(upto=numbers[1]))
    assert [record.text for record in copy.records()] == ["0", "1"]


def test_a_trim_is_not_passed_over_in_silence(log: Log) -> None:
    numbers = log.append_batch(str(index) for index in range(1200))
    overtaken = log.records()
    assert len(list(islice(overtaken, 1000))) == 1000
    log.trim(numbers[1100])
    for records in overtaken, log.records(numbers[5]), log.follow(numbers[5]):
        with pytest.raises(flexlog.Trimmed, match=f"Continue from {numbers[1101]}") as trimmed:
            next(records)
        assert trimmed.value.point == numbers[1100]
    for read in log.records, log.follow:
        for records in read(), read(numbers[1101]), read(numbers[5], skip_trimmed=True):
            with closing(records):
                assert next(records).number == numbers[1101]
    with pytest.raises(flexlog.Trimmed):
        log.read(numbers[0])


def test_colors_are_created_measured_changed_and_deleted(client: Client, log: Log) -> None:
    assert len(log.create(width=2, max_age=timedelta(days=7)).shards) == 2
    assert (log.stats().count, log.stats().first, log.last()) == (0, None, None)
    first, last = log.append("abc"), log.append("de")
    stats = log.stats()
    assert (stats.count, stats.bytes, stats.first, stats.last, stats.tail) == (2, 5, first, last, log.tail())
    assert stats.last_time == log.read(last).time
    assert stats.last_time
    assert abs(datetime.now(timezone.utc) - stats.last_time) < timedelta(minutes=10)
    assert log.set_retention(max_bytes=10**9).max_age == timedelta(days=7)
    log.set_retention(max_age=None)
    info = log.info()
    assert (info.max_age, info.max_bytes, info.stats) == (None, 10**9, stats)
    assert info in list(client.colors(stats=True))
    assert client.status()["healthy"]
    log.delete()
    with pytest.raises(flexlog.NoSuchColor):
        log.tail()


def test_colors_go_over_pages(client: Client) -> None:
    names = [f"many/{index:03}" for index in range(110)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda name: client.color(name).create(), names))
    assert [color.name for color in client.colors(stats=True) if color.name.startswith("many/")] == names


def test_an_append_to_several_colors_counts_in_all_or_none(client: Client) -> None:
    left, right = client.color("left"), client.color("right")
    numbers = client.append_atomic({"left": ["a", NewRecord(b"\xff", ["t"])], "right": ["b"]}, traceparent=TRACEPARENT)
    assert numbers == {log.name: [record.number for record in log.records()] for log in (left, right)}
    assert [(it.data, it.traceparent) for it in left.records(tag="t")] == [(b"\xff", TRACEPARENT)]
    client.color("wide").create(width=2)
    for parts in (
        {"left": ["c"], "wide": ["d"]},
        {"left": ["c"], "right": []},
        {"left": ["c"], "new": ["e" * 2**21]},
        {},
    ):
        with pytest.raises(flexlog.InvalidRequest):
            client.append_atomic(parts)
    assert left.stats().count == 2
    assert "new" not in [color.name for color in client.colors()]


def test_the_trace_context_is_kept_with_the_record(log: Log) -> None:
    assert log.read(log.append("none")).traceparent is None
    assert log.read(log.append("given", traceparent=TRACEPARENT)).traceparent == TRACEPARENT
    _, trace_id, span_id, _ = TRACEPARENT.split("-")
    context = trace.SpanContext(int(trace_id, 16), int(span_id, 16), False, trace.TraceFlags(1))
    with trace.use_span(trace.NonRecordingSpan(context)):
        assert log.read(log.append_batch(["current"])[0]).traceparent == TRACEPARENT


def test_errors_say_what_to_do(log: Log) -> None:
    with pytest.raises(flexlog.NoSuchColor, match="An append creates one"):
        next(log.follow())
    number = log.append("one")
    with pytest.raises(flexlog.NoSuchRecord) as missing:
        log.read(number.next())
    assert missing.value.code == "not_yet"
    with pytest.raises(flexlog.InvalidRequest, match="1 MiB") as large:
        log.append(bytes(20 << 20))
    assert large.value.next_step in str(large.value)
    copy = pickle.loads(pickle.dumps(large.value))
    assert (type(copy), str(copy)) == (flexlog.InvalidRequest, str(large.value))


def test_slips_are_caught_before_anything_is_sent(log: Log) -> None:
    with pytest.raises(TypeError, match=r"write \['ann'\]"):
        log.append("tea", tags="ann")
    with pytest.raises(TypeError, match="use append"):
        log.append_batch("tea")
    with pytest.raises(TypeError, match=r"json\.dumps"):
        log.append(7)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="not float"):
        log.read(1.10)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="printable ASCII"):
        log.append("tea", idempotency_key="a\r\nb: c")
    with pytest.raises(ValueError, match="not the address"):
        Client("ftp://127.0.0.1")
    with pytest.raises(ValueError, match="the token has") as bad:
        Client(token="se\ncret")
    assert "cret" not in str(bad.value)
    with pytest.raises(flexlog.NoSuchColor):
        log.tail()


def test_tasks_share_a_client(node: Node, log: Log) -> None:
    async def main() -> None:
        async with flexlog.AsyncClient(node.url) as client:
            shared = client.color(log.name)
            numbers = await asyncio.gather(*(shared.append(str(index)) for index in range(100)))
            assert {it.number: int(it.text) async for it in shared.records()} == {n: i for i, n in enumerate(numbers)}
            async with aclosing(shared.follow(last=1)) as records:
                assert (await anext(records)).number == max(numbers)
                # As in a notebook: the blocking client also works while a loop runs.
                number = log.append("blocking")
                assert [record.text for record in log.records(number)] == ["blocking"]
                assert (await anext(records)).number == number
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(anext(records), 0.01)

    asyncio.run(main())


@pytest.mark.parametrize(("blocking", "awaited"), [(Client, flexlog.AsyncClient), (Log, flexlog.AsyncLog)])
def test_both_clients_have_the_same_methods(blocking: type, awaited: type) -> None:
    def methods(kind: type) -> dict[str, object]:
        public = [name for name in vars(kind) if not name.startswith("_")]
        return {name: inspect.signature(getattr(kind, name)).parameters for name in public}

    assert methods(blocking) == methods(awaited)
    assert inspect.signature(Client).parameters == inspect.signature(flexlog.AsyncClient).parameters
