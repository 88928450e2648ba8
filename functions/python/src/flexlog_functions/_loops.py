"""Finds the `for` loop whose other order has given an effect other arguments in a replay.

A suspended coroutine keeps the iterators of its loops on its stack, where only the garbage collector sees them.
"""

import asyncio
import gc
import itertools
import operator
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

_COLLECTIONS = (list, tuple, set, frozenset, dict, deque)
_SAMPLES: list[Any] = [[], (), set(), {}, {}.values(), {}.items(), deque()]
_ITERATORS = frozenset(type(iter(each)) for each in _SAMPLES)
_BACKWARDS = frozenset(type(reversed(each)) for each in _SAMPLES if not isinstance(each, set))
_FRAMES = (types.CoroutineType, types.GeneratorType, types.AsyncGeneratorType, types.FrameType)
_WRAPPERS = (enumerate, zip, map, filter)


def iterators_of(tasks: Iterable[asyncio.Task[Any]]) -> Iterator[Any]:
    """Those over collections, in all that the tasks await."""
    pending: list[Any] = [task.get_coro() for task in tasks]
    visited = set()
    while pending:
        each = pending.pop()
        kind = type(each)
        if id(each) in visited:
            continue
        visited.add(id(each))
        if kind in _ITERATORS or kind in _BACKWARDS:
            yield each
        elif kind in _FRAMES:
            pending += gc.get_referents(each)
        elif kind in _WRAPPERS or (kind.__module__ == "itertools" and kind is not itertools.cycle):
            # `zip` and `map` keep their iterators in a tuple.
            pending += [inner for held in gc.get_referents(each) for inner in (held if type(held) is tuple else [held])]


class ForLoop:
    def __init__(self, iterator: Any, hashes_of: Callable[[Any], set[str]]) -> None:
        self.iterator = iterator
        self._hashes_of = hashes_of
        collection = next((each for each in gc.get_referents(iterator) if issubclass(type(each), _COLLECTIONS)), ())
        # Also in a loop over the keys, an effect may get the key's value.
        self._items = list(collection.items() if isinstance(collection, dict) else collection)
        if type(iterator) in _BACKWARDS:
            self._items.reverse()
        self._all_hashes: set[str] | None = None

    def has_exchanged(self, first: set[str], present: set[str]) -> set[str]:
        """The hashes of an effect's first arguments that are another item's, if the present ones are this item's."""
        index = len(self._items) - operator.length_hint(self.iterator) - 1
        if not 0 <= index < len(self._items):
            return set()
        own = self._hashes_of(self._items[index])
        if not own & (present - first):
            return set()
        if self._all_hashes is None:
            each = [self._hashes_of(item) for item in self._items]
            self._all_hashes = set().union(*each)
        return (first - present - own) & self._all_hashes
