"""Notices that effects of one name have changed places in a replay.

The worker returns each effect's first memo with its attempts and its answer. A memo that differs proves nothing: a
token or a time may be fresh in each run, a key may rotate, or the code was corrected. So it causes a warning. The call
is stuck only if the first arguments turn up at another effect.
"""

from collections import Counter
from itertools import zip_longest
from typing import Any

from ._errors import Misuse
from ._fingerprint import COMMON, hash_of, read_earlier_memo, read_memo
from ._warnings import Warn

REORDERED = "in another order"
_MAX_RECEIVED = 32

# An effect's name, a column of its row, and the hash there. A row has the whole memo, and then each of its hashes.
Cell = tuple[str, int, str]


class Order:
    def __init__(self, warn: Warn) -> None:
        self._warn = warn
        self._effects: dict[int, tuple[str, str]] = {}
        """The name and the memo, by position."""
        self._received: list[Any] = []
        self._changes: _Changes | None = None

    def receive(self, encoded: Any) -> None:
        """Notes the input and the first results, from which a function usually takes what it loops over."""
        if type(encoded) in (list, dict) and len(self._received) < _MAX_RECEIVED:
            self._received.append(encoded)

    def add(self, position: int, name: str, memo: str) -> None:
        self._effects[position] = name, memo
        if self._changes:
            self._changes.add(position, name, memo)

    def compare(self, position: int, first_memo: str) -> None:
        name, memo = self._effects.get(position, ("", first_memo))
        if memo == first_memo:
            return
        groups = read_memo(memo)
        first = read_earlier_memo(first_memo, groups) if " " in first_memo else read_memo(first_memo)
        if first == groups:
            return
        if not self._changes:
            self._changes = _Changes(self._received)
            for earlier, effect in self._effects.items():
                self._changes.add(earlier, *effect)
        self._changes.compare(position, name, _row(first))
        if _values(first) != _values(groups):
            self._warn(
                f"its effect {name!r} has other arguments than in its journal, and gets the recorded result: sort "
                "what the function loops over, and make tokens, times and random choices inside the effect"
            )


def _row(groups: list[list[str]]) -> list[str]:
    hashes = [each for group in groups for each in group]
    return [".".join(hashes), *hashes]


def _values(groups: list[list[str]]) -> list[list[str]]:
    """Without the code. An object that has texts counts by these, since a client changes the rest of its state."""
    return [groups[0][1:], *(traits[1:] or traits for traits in groups[1:])]


class _Changes:
    """Exists only in a replay in which some memo differs."""

    def __init__(self, received: list[Any]) -> None:
        self._received = received
        self._listed: set[str] = set()
        self._indexed = 0
        self._rows: dict[int, list[str]] = {}
        self._first_rows: dict[int, list[str]] = {}
        self._holders: dict[Cell, list[int]] = {}
        """The positions that have each hash in this run."""
        self._lost: dict[Cell, int] = {}
        """A position that had the hash only in its first run."""
        self._balances: Counter[str] = Counter()

    def add(self, position: int, name: str, memo: str) -> None:
        row = self._rows[position] = _row(read_memo(memo))
        for column, hashed in enumerate(row):
            cell = name, column, hashed
            self._holders.setdefault(cell, []).append(position)
            if cell in self._lost:
                self._check_move(cell, position)

    def compare(self, position: int, name: str, first: list[str]) -> None:
        if position in self._first_rows:
            return
        self._first_rows[position] = first
        row = self._rows[position]
        # At zero, the effects that differ have exactly each other's arguments.
        self._balances[name] += hash(first[0]) - hash(row[0])
        if first != row and not self._balances[name]:
            raise _reordered(name, position)
        for column, (old, new) in enumerate(zip(first, row, strict=False)):
            cell = name, column, old
            if old != new and cell not in self._lost and self._holders[name, column, new][0] == position:
                self._lost[cell] = position
                for later in self._holders.get(cell, ()):
                    if later > position:
                        self._check_move(cell, later)

    def _check_move(self, cell: Cell, later: int) -> None:
        name, _, moved = cell
        position = self._lost[cell]
        row = self._rows[position]
        # What effects fill in, such as a cache, stands still in a replay and gets its old values again afterwards.
        if any(other != position and other < later for other in self._holders[name, 0, row[0]][:2]):
            return
        columns = zip_longest(self._first_rows[position][1:], row[1:], self._rows[later][1:])
        unmatched = [(old, new, other) for old, new, other in columns if old != other]
        # An argument that has kept its place tells the two effects apart, so only something like a key rotates.
        if any(old == new for old, new, _ in unmatched):
            return
        # A fresh text that the two do not share might tell them apart too, unless the call's own data has moved.
        if all(new == other for _, new, other in unmatched) or self._is_listed(moved):
            raise _reordered(name, position)

    def _is_listed(self, hashed: str) -> bool:
        """Whether the call has received the value within a list, or as a key."""
        pending = [(each, False) for each in self._received[self._indexed :]]
        self._indexed = len(self._received)
        # The function may have changed these since, and made a cycle.
        visited = set()
        while pending:
            value, is_listed = pending.pop()
            if type(value) not in (list, dict):
                if is_listed and not (each := hash_of(value, 1)).startswith(COMMON):
                    # In a URL, a number is a text.
                    self._listed.update([each, hash_of(str(value), 1)] if type(value) is int else [each])
            elif id(value) not in visited:
                visited.add(id(value))
                pending += [(member, True) for member in value]
                if type(value) is dict:
                    pending += [(member, is_listed) for member in value.values()]
        return hashed in self._listed


def _reordered(name: str, position: int) -> Misuse:
    return Misuse(
        f"the effects {name!r} have their arguments {REORDERED} in a replay, so operation {position} would get "
        "another's result: sort what the function loops over, and choose hosts, clients and random values inside "
        "the effect"
    )
