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
        committed = log.committed()
        before = log.append("before")
        aborts, commits = Transaction(kafka, "orders", "aborts"), Transaction(kafka, "orders", "commits")
        assert [record.text for record in log.records()] == ["before", "aborts", "commits"]
        assert [record.text for record in committed.records()] == ["before"]
        assert committed.last() == log.read(before)
        assert committed.tail() == before.next()
        with pytest.raises(flexlog.NoSuchRecord, match="still open"):
            committed.read(before.next())

        with closing(committed.follow()) as records:
            assert next(records).text == "before"
            aborts.end(commit=False)
            commits.end(commit=True)
            assert next(records).text == "commits"
        assert [record.text for record in committed.records()] == ["before", "commits"]
        # The abort marker is an empty record.
        assert [record.text for record in log.records()] == ["before", "commits", ""]
