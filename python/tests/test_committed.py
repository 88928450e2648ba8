"""Reading only what Kafka's transactions have committed."""

from contextlib import closing
from pathlib import Path

import pytest

import flexlog
from nodes import free_address, up
from transactions import Transaction


def test_only_committed_records_are_read(tmp_path: Path) -> None:
    kafka = free_address()
    with up(tmp_path, "--kafka", kafka) as node, flexlog.Client(node.url) as client:
        log = client.color("orders")
        uncommitted = log.uncommitted()
        before = log.append("before")
        aborts, commits = Transaction(kafka, "orders", "aborts"), Transaction(kafka, "orders", "commits")
        assert [record.text for record in uncommitted.records()] == ["before", "aborts", "commits"]
        assert [record.text for record in log.records()] == ["before"]
        assert log.last() == uncommitted.committed().last() == log.read(before)
        assert log.tail() == before.next()
        with pytest.raises(flexlog.NoSuchRecord, match="still open"):
            log.read(before.next())

        with closing(log.follow()) as records:
            assert next(records).text == "before"
            aborts.end(commit=False)
            commits.end(commit=True)
            assert next(records).text == "commits"
        assert [record.text for record in log.records()] == ["before", "commits"]
        # The abort marker is no record.
        assert [record.text for record in uncommitted.records()] == ["before", "commits"]
