"""The collections that a run has received as its input and results. Their members are not fresh."""

import marshal
from collections import Counter, deque
from typing import Any

from ._fingerprint import COMMON, hash_of_item

_MAX_UNREAD_BYTES = 2**20
_MAX_SOURCES_OF_VALUE = 8


class Sources:
    """Hashes them only once a memo differs. Until then it keeps the first and the latest."""

    def __init__(self) -> None:
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._count = 0
        self._numbers: dict[str, tuple[int, ...]] = {}
        """By a value's hash: the first and the latest sources that have it."""

    def add(self, encoded: Any) -> None:
        if type(encoded) not in (list, dict):
            return
        # A copy, since the function may change the value.
        self._unread.append(marshal.dumps(encoded))
        self._unread_bytes += len(self._unread[-1])
        while self._unread_bytes > _MAX_UNREAD_BYTES and len(self._unread) > 2:
            self._unread_bytes -= len(self._unread[1])
            del self._unread[1]

    def is_other_choice(self, before: list[str], after: list[str]) -> bool:
        """Whether one source has both a value that has left these hashes and one that has entered them."""
        while self._unread:
            self._index(marshal.loads(self._unread.popleft()))
        self._unread_bytes = 0
        if self._numbers.keys().isdisjoint(before):
            return False
        old, new = Counter(before), Counter(after)
        sources = {number for lost in old - new for number in self._numbers.get(lost, ())}
        return any(number in sources for gained in new - old for number in self._numbers.get(gained, ()))

    def _index(self, encoded: Any) -> None:
        self._count += 1
        pending = [encoded]
        while pending:
            value = pending.pop()
            if type(value) is dict:
                pending += [*value, *value.values()]
            elif type(value) is list:
                pending += value
            elif value and not (hashed := hash_of_item(value)).startswith(COMMON):
                numbers = self._numbers.get(hashed, ())
                if self._count not in numbers:
                    self._numbers[hashed] = (*numbers[:1], *numbers[1:][2 - _MAX_SOURCES_OF_VALUE :], self._count)
