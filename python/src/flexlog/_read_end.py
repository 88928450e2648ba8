"""Where a reader may stop without lacking a key of a compacted color.

Compaction removes a record only after a later one with its key is committed. So a reader that may have passed a removed
record reads another round, up to the new tail.
"""

from ._errors import error
from ._values import Json, SeqNum

# After this many rounds, a reader is taken to be slower than the writers.
_MAX_ROUNDS = 8


class ReadEnd:
    """The end of a read of several pages. Each `color` is the node's description of it, with stats."""

    def __init__(self, tail: SeqNum, color: Json | None, upto: SeqNum | None) -> None:
        self._upto = upto
        self._rounds = 0
        self._next: SeqNum | None = None
        self._begin_round(tail, color)
        # The first record may follow a gap.
        self._has_gap = self._before is not None

    def _begin_round(self, tail: SeqNum, color: Json | None) -> None:
        # The stats before a round tell old gaps from new ones.
        self._before = color["stats"] if color and "compaction" in color else None
        if self._before:
            tail = _end_of(self._before)
        self.number = self._upto.next() if self._upto and self._upto < tail else tail
        self._rounds += 1
        self._count = 0
        self._has_gap = False

    def on_record(self, number: SeqNum) -> None:
        self._has_gap |= self._next not in (None, number)
        self._next = number.next()
        self._count += 1

    def has_gap(self) -> bool:
        return self._has_gap or self._next != self.number

    def advance(self, color: Json) -> bool:
        """Ends a round that has a gap. Returns whether another begins."""
        before = self._before
        if not (before or "compaction" in color):
            return False
        stats = color["stats"]
        tail = _end_of(stats)
        if tail <= self.number:
            return False
        # The shards of a wide color count at different moments, so prefer another round.
        is_exact = len(color["shards"]) == 1 or self._upto or self._rounds > 1
        # A later round may begin with a page that is older than its stats, so its count proves nothing.
        has_all = before and self._rounds == 1 and self._count == before["count"]
        if before and is_exact and (has_all or _absent(stats) == _absent(before)):
            return False
        detail = f"{color['name']!r} was compacted while it was read, so keys may be missing"
        if self._upto and self._upto < SeqNum.parse(stats["last"]):
            raise error("failed", detail, f"Omit upto, or read the rest from {self.number}")
        if self._rounds == _MAX_ROUNDS:
            raise error("failed", detail, "Read faster, or give its compaction a min_lag")
        self._next = self.number
        self._begin_round(tail, color)
        return True


def _end_of(stats: Json) -> SeqNum:
    return SeqNum.parse(stats["last"] or "0.0").next()


def _absent(stats: Json) -> tuple[int, int]:
    """A value that appends leave unchanged, and removals do not."""
    end = _end_of(stats)
    return end.epoch, end.counter - stats["count"]
