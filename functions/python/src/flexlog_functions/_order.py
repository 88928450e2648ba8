"""Notices that effects of one name have changed places in a replay, before they take each other's results.

The worker returns each effect's first memo with its attempts and its answer. A part of it may differ now, because a
token or a time is fresh in each run. But then its first value is gone, whereas that of a displaced effect is still to
come: a later effect has it, or the collection of a running loop. Nor is a value fresh if the call has received it
together with the first one: then the function has made another choice, as `set.pop()` does.
"""

import asyncio
import gc
import itertools
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from types import FrameType, GeneratorType
from typing import Any

from ._errors import Misuse
from ._fingerprint import COMMON, LOOPS, OPAQUE, TRAITS, Seen, hash_of_item
from ._sources import Sources

REORDERED = "in another order"
RECHOSEN = "another choice in a replay"
_CLIENT_ADVICE = "If only a shared client differs, get it inside the effect"
_MAX_SEARCHED_ITEMS = 100_000
_COLLECTIONS = (list, tuple, set, frozenset, dict, deque)

# An effect's name, and the index of a part of its memo. Items have negative indexes.
Slot = tuple[str, int]


class Order:
    def __init__(self, tasks: Iterable[asyncio.Task[Any]]) -> None:
        self._tasks = tasks
        self.seen: Seen = {}
        self.sources = Sources()
        self._effects: dict[int, tuple[str, str]] = {}
        """The name and the memo, by position."""
        self._changes: _Changes | None = None

    def add(self, position: int, name: str, memo: str) -> None:
        self._effects[position] = name, memo
        if self._changes:
            self._changes.add(position, name, memo)

    def compare(self, position: int, first_memo: str) -> None:
        name, memo = self._effects.get(position, ("", first_memo))
        if memo == first_memo:
            return
        if not self._changes:
            self._changes = _Changes(self._tasks, self.sources)
            for earlier, effect in self._effects.items():
                self._changes.add(earlier, *effect)
        self._changes.compare(position, name, first_memo, memo)


class _Changes:
    """Exists only in a replay in which some memo differs."""

    def __init__(self, tasks: Iterable[asyncio.Task[Any]], sources: Sources) -> None:
        self._tasks = tasks
        self._sources = sources
        self._parts: dict[int, list[str]] = {}
        self._first_parts: dict[int, list[str]] = {}
        self._holders: dict[tuple[Slot, str], list[int]] = {}
        """The positions that have each value in this run."""
        self._lost: dict[tuple[Slot, str], int] = {}
        """A position that had the value in its first run."""
        self._trait_holders: dict[tuple[str, str], list[int]] = {}
        self._lost_traits: dict[tuple[str, str], int] = {}
        self._balances: Counter[Slot] = Counter()
        self._searched: set[Slot] = set()
        self._items_left = _MAX_SEARCHED_ITEMS

    def add(self, position: int, name: str, memo: str) -> None:
        self._parts[position], items, traits = _split(memo)
        for trait in traits:
            self._trait_holders.setdefault((name, trait), []).append(position)
            if (name, trait) in self._lost_traits:
                self._check_move(name, OPAQUE, self._lost_traits[name, trait], position)
        for index, part in (*enumerate(self._parts[position]), *zip(itertools.count(-1, -1), items)):
            value = (name, index), part
            self._holders.setdefault(value, []).append(position)
            if value in self._lost:
                self._check_move(name, part, self._lost[value], position)

    def compare(self, position: int, name: str, first_memo: str, memo: str) -> None:
        first_parts, first_items, first_traits = _split(first_memo)
        parts, items, traits = _split(memo)
        # The items tell what a fresh text or an opaque object was made of.
        if (first_parts == parts and OPAQUE not in parts[1:]) or position in self._first_parts:
            return
        self._first_parts[position] = first_parts
        for index, (old, new) in enumerate(zip(first_items, items, strict=False)):
            if old != new:
                self._search_loops((name, -1 - index), position, old, new)
                if not old.startswith(COMMON):
                    self._on_change((name, -1 - index), position, old, new)
        for index, (old, new) in enumerate(zip(first_parts, parts, strict=False)):
            if old != new:
                self._on_change((name, index), position, old, new)
        if first_traits != traits:
            self._compare_traits(name, position, set(first_traits), set(traits))
        for before, after in (first_parts, parts), (first_items, items), (first_traits, traits):
            # Another length shows a collection that effects fill in.
            if before != after and len(before) == len(after) and self._sources.is_other_choice(before, after):
                raise Misuse(
                    f"the effect {name!r} gets {RECHOSEN} from the call's input or an earlier result, so operation "
                    f"{position} would get the first choice's result: choose with `sorted` or `ctx.random`, or in "
                    f"an effect. {_CLIENT_ADVICE}"
                )

    def _compare_traits(self, name: str, position: int, old: set[str], new: set[str]) -> None:
        """The clients of a pool change places too, so an object counts only where a counter would."""
        if all(self._trait_holders[name, trait][0] < position for trait in new - old):
            return
        for trait in old - new:
            self._lost_traits[name, trait] = position
            if (later := self._trait_holders.get((name, trait), [position])[-1]) > position:
                self._check_move(name, OPAQUE, position, later)

    def _on_change(self, slot: Slot, position: int, old: str, new: str) -> None:
        self._balances[slot] += hash(old) - hash(new)
        if not self._balances[slot]:
            raise _reordered(slot[0], position)
        # What effects fill in, such as a cache, stands still in a replay and gets its old values again afterwards.
        if self._holders[slot, new][0] < position:
            return
        self._lost[slot, old] = position
        if (later := self._holders.get((slot, old), [position])[-1]) > position:
            self._check_move(slot[0], old, position, later)
        if not old.startswith(COMMON):
            self._search_loops(slot, position, old, new)

    def _check_move(self, name: str, part: str, position: int, later: int) -> None:
        """A counter takes an old value by chance, so it counts only if no unchanged part tells the effects apart."""
        columns = zip(self._first_parts[position], self._parts[position], self._parts[later], strict=False)
        if not part.startswith(COMMON) or not any(old == new != other for old, new, other in columns):
            raise _reordered(name, position)

    def _search_loops(self, slot: Slot, position: int, old: str, new: str) -> None:
        if slot in self._searched or not self._items_left:
            return
        self._searched.add(slot)
        for coroutine in _coroutines(self._tasks):
            self._items_left = max(0, self._items_left - 1)
            for collection in _iterated_by(coroutine, 4):
                items = list(itertools.islice(_items(collection), self._items_left))
                self._items_left -= len(items)
                if {old, new} <= set(map(hash_of_item, items)):
                    raise _reordered(slot[0], position)


def _split(memo: str) -> tuple[list[str], list[str], list[str]]:
    plain, _, traits = memo.partition(TRAITS)
    parts, _, items = plain.partition(LOOPS)
    return parts.split(), items.split(), traits.split()


def _reordered(name: str, position: int) -> Misuse:
    return Misuse(
        f"the effects {name!r} have their arguments {REORDERED} in a replay, so operation {position} would get "
        f"another's result: sort what the function loops over, or make random choices in an effect. {_CLIENT_ADVICE}"
    )


def _coroutines(tasks: Iterable[asyncio.Task[Any]]) -> Iterator[Any]:
    for task in tasks:
        coroutine: Any = task.get_coro()
        while hasattr(coroutine, "cr_await"):
            yield coroutine
            coroutine = coroutine.cr_await


def _iterated_by(owner: Any, depth: int) -> Iterator[Any]:
    """A `for` loop's iterator has no name, so only the garbage collector shows it and its collection."""
    for each in gc.get_referents(owner) if depth else ():
        kind = type(each)
        if kind is FrameType or hasattr(kind, "__next__") or (kind is tuple and type(owner) in (zip, map)):
            yield from _iterated_by(each, depth - 1)
        elif issubclass(kind, _COLLECTIONS) and isinstance(owner, Iterator) and type(owner) is not GeneratorType:
            yield each


def _items(collection: Any) -> Iterator[Any]:
    """With the members of pairs, which a loop unpacks."""
    for item in collection.items() if isinstance(collection, dict) else collection:
        yield item
        if type(item) in (tuple, list):
            yield from item
