"""Notices that effects of one name have changed places in a replay.

The worker returns each effect's first memo with its attempts and its answer. A memo that differs proves nothing: a
token or a time may be fresh in each run, a key may rotate, or the code was corrected. So it causes a warning. The call
is stuck only if the first arguments turn up at another effect.

In a loop that awaits each effect, that comes too late. There the proof is the loop's collection: the effect now has
the arguments of the present item, and first had those of another. The loop may then start nothing else.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import Any, NoReturn

from ._fingerprint import COMMON, STATE, Memos, hash_of
from ._loops import ForLoop, iterators_of
from ._warnings import Warn

REORDERED = "in another order"
_MAX_RECEIVED = 8
_MAX_LOOPS = 16

# An effect's name, a column of its row, and the hash there. A row has the whole memo, and then each of its hashes.
Cell = tuple[str, int, str]
Tasks = Sequence[asyncio.Task[Any]]


class Order:
    def __init__(self, warn: Warn, stop: Callable[[str], NoReturn]) -> None:
        self._stop = stop
        self._warn = warn
        self._effects: dict[int, tuple[str, str]] = {}
        """The name and the memo, by position."""
        self._received: list[Any] = []
        self._indexed = 0
        self._listed: set[str | None] = set()
        self._first_rows: dict[int, list[str]] = {}
        """Those that differ. Until there is one, the fields below stay empty."""
        self._holders: dict[Cell, list[int]] = {}
        """The positions that have each hash in this run."""
        self._lost: dict[Cell, int] = {}
        """A position that had the hash only in its first run."""
        self._balances: Counter[str] = Counter()
        self._loops: dict[int, ForLoop] = {}
        """Those that were examined last, by the ids of their iterators."""
        self._reordered: dict[tuple[int, str], tuple[int, Tasks, ForLoop]] = {}
        """By iterator and name: the first effect that has got another item's result, and where the loop is."""

    def receive(self, encoded: Any) -> None:
        """Notes the input and the first results, from which a function usually takes what it loops over."""
        if type(encoded) in (list, dict) and len(self._received) < _MAX_RECEIVED:
            self._received.append(encoded)

    def add(self, position: int, name: str, memo: str) -> None:
        self._effects[position] = name, memo
        if not self._first_rows:
            return
        for column, hashed in enumerate(_row(memo)):
            self._holders.setdefault((name, column, hashed), []).append(position)
            if (name, column, hashed) in self._lost:
                self._check_move((name, column, hashed), position)

    def compare(self, position: int, first_memo: str, tasks: Tasks = ()) -> None:
        """`tasks` may have the loop in which the function is about to get the effect's result."""
        if position not in self._effects:
            return
        name, memo = self._effects[position]
        is_earlier = not first_memo.startswith(".")
        first_memo = _convert(first_memo, memo) if is_earlier else first_memo
        if memo == first_memo or position in self._first_rows:
            return
        first, row = _row(first_memo), _row(memo)
        self._first_rows[position] = first
        if len(self._first_rows) == 1:
            for earlier, effect in self._effects.items():
                self.add(earlier, *effect)

        self._examine_loops(position, tasks)

        # At zero, the effects that differ have exactly each other's arguments.
        self._balances[name] += hash(first_memo) - hash(memo)
        if not self._balances[name]:
            self._stop(_reordered(name, position))
        for column, (old, new) in enumerate(zip(first, row, strict=False)):
            cell = name, column, old
            if old != new and cell not in self._lost and self._holders[name, column, new][0] == position:
                self._lost[cell] = position
                for later in self._holders.get(cell, ()):
                    self._check_move(cell, later)
        changed = [new for old, new in zip_longest(first[1:], row[1:], fillvalue="") if old != new]
        if not is_earlier and not all(each.startswith(STATE) for each in changed):
            self._warn(
                f"its effect {name!r} has other arguments than in its journal, and gets the recorded result: sort "
                "what the function loops over, and make tokens, times and random choices inside the effect"
            )

    def _examine_loops(self, position: int, tasks: Tasks) -> None:
        name, memo = self._effects[position]
        first_row, row = self._first_rows[position][1:], _row(memo)[1:]
        for iterator in iterators_of(tasks):
            if id(iterator) not in self._loops:
                if len(self._loops) >= _MAX_LOOPS:
                    del self._loops[next(iter(self._loops))]
                self._loops[id(iterator)] = ForLoop(iterator, _hashes_of)
            # The most recent one is last, so that inner loops do not displace an outer one.
            loop = self._loops[id(iterator)] = self._loops.pop(id(iterator))
            if moved := loop.has_exchanged(_plain(first_row), _plain(row)):
                self._listed |= moved
                self._reordered.setdefault((id(iterator), name), (position, tasks, loop))

    def check_actions(self, names: set[str | None]) -> None:
        """Stops a loop that acts on a wrong result. The names are those of a turn's effects, and None for a change."""
        for key, (position, tasks, loop) in list(self._reordered.items()):
            if not any(iterator is loop.iterator for iterator in iterators_of(tasks)):
                # It may have looked for the first host that answers.
                del self._reordered[key]
            elif names - {key[1]}:
                self._stop(_reordered(key[1], position))

    def _check_move(self, cell: Cell, later: int) -> None:
        name, _, moved = cell
        position = self._lost[cell]
        row, later_row = _row(self._effects[position][1]), _row(self._effects[later][1])
        # What effects fill in, such as a cache, stands still in a replay and gets its old values again afterwards.
        is_repeated = any(other != position and other < later for other in self._holders[name, 0, row[0]][:2])
        if later < position or is_repeated:
            return
        columns = zip_longest(self._first_rows[position][1:], row[1:], later_row[1:])
        unmatched = [(old, new, other) for old, new, other in columns if old != other]
        # An argument that has kept its place tells the two effects apart, so only something like a key rotates.
        if any(old == new for old, new, _ in unmatched):
            return
        # A fresh text that the two do not share might tell them apart too, unless the call's own data has moved.
        if all(new == other for _, new, other in unmatched) or self._is_listed(moved):
            self._stop(_reordered(name, position))

    def _is_listed(self, hashed: str) -> bool:
        """Whether the call has received the value within a list, or as a key."""
        pending = [(each, False) for each in self._received[self._indexed :]]
        self._indexed = len(self._received)
        # The function may have changed these since, and made a cycle.
        visited = set()
        while pending:
            value, is_listed = pending.pop()
            if type(value) in (list, dict) and id(value) not in visited:
                visited.add(id(value))
                pending += [(member, True) for member in value]
                pending += [(member, is_listed) for member in value.values()] if type(value) is dict else []
            elif is_listed and not (hash_of(value) or COMMON).startswith(COMMON):
                # In a URL, a number is a text.
                self._listed.update([hash_of(value), hash_of(str(value))])
        return hashed in self._listed


def _hashes_of(item: Any) -> set[str]:
    # In a URL, a number is a text.
    values = (item, str(item)) if type(item) is int else (item,)
    return _plain(_row(Memos(None).memo_of(None, values))[2:])


def _plain(hashes: list[str]) -> set[str]:
    """A number has another mark within an object. The short ones count opaque objects."""
    return {plain for each in hashes if len(plain := each.lstrip(COMMON + STATE)) > 3}


def _row(memo: str) -> list[str]:
    return [memo, *memo.split(".")[1:]]


def _convert(earlier: str, memo: str) -> str:
    """Reads a stored memo `CODE HASH HASH | MORE ; MORE`. Unless its hashes line up, it counts as unchanged."""
    hashes = earlier.partition(";")[0].partition("|")[0].split()
    _, code, *current = memo.split(".")
    return ".".join(["", code, *hashes[1:]]) if len(hashes[1:]) == len(current) else memo


def _reordered(name: str, position: int) -> str:
    return (
        f"the effects {name!r} have their arguments {REORDERED} in a replay, so operation {position} would get "
        "another's result: sort what the function loops over, and choose hosts and random values inside the effect"
    )
