"""Clients that append and follow during a whole test, and the check of what they saw."""

import threading
from typing import IO

from hosts import PATIENCE, Host, wait


def collect_lines(stream: IO[str] | None) -> list[str]:
    """Returns a list that grows by each line of the stream."""
    lines: list[str] = []

    def collect() -> None:
        assert stream
        for line in stream:
            lines.append(line.rstrip("\n"))

    threading.Thread(target=collect, daemon=True).start()
    return lines


class ColorLoad:
    """One writer and one follower of a color. Neither is ever restarted."""

    def __init__(self, client: Host, color: str) -> None:
        self._client = client
        self._color = color
        client.retry("flexlog", "color", "create", color)
        self._writer = client.start("flexlog", "append", color, f"--timeout={PATIENCE}s", is_piped=True)
        self._follower = client.start("flexlog", "tail", color, "--from=0.0", "--follow", "--numbers", is_piped=True)
        self._numbers = collect_lines(self._writer.stdout)
        self._followed = collect_lines(self._follower.stdout)
        self._sent = 0
        self._is_finished = threading.Event()
        self._feeder = threading.Thread(target=self._feed, daemon=True)
        self._feeder.start()

    def _feed(self) -> None:
        assert self._writer.stdin
        with self._writer.stdin as lines:
            while not self._is_finished.wait(0.2) and self._writer.poll() is None:
                print(f"record {self._sent}", file=lines, flush=True)
                self._sent += 1

    def wait_for_progress(self) -> None:
        """Waits until a record that is sent from now on is acknowledged."""
        sent = self._sent
        wait(f"an append to {self._color}", lambda: len(self._numbers) > sent or self._writer.poll() is not None)
        assert self._writer.poll() is None, f"the writer of {self._color} failed"

    def finish(self) -> None:
        """Each record was acknowledged, and both the log and the follower have it once, in order, by that number."""
        self.wait_for_progress()
        self._is_finished.set()
        self._feeder.join()
        assert self._writer.wait(PATIENCE) == 0
        wait("all acknowledgements", lambda: len(self._numbers) == self._sent)
        expected = [f"{number}\trecord {index}" for index, number in enumerate(self._numbers)]
        assert self._client.retry("flexlog", "read", self._color, "--numbers").splitlines() == expected
        wait("the follower", lambda: len(self._followed) >= len(expected) or self._follower.poll() is not None)
        assert self._followed == expected


class Load:
    """Several colors, so that several shards have work."""

    def __init__(self, client: Host) -> None:
        self._colors = [ColorLoad(client, color) for color in ("orders", "stock", "payments")]

    def wait_for_progress(self) -> None:
        for color in self._colors:
            color.wait_for_progress()

    def finish(self) -> None:
        for color in self._colors:
            color.finish()
