"""The checks of the release 362cc85: its new data, its programs and interfaces, and the rolling upgrade from it."""

from .. import RELEASES

SURFACE = RELEASES / "362cc85/surface"


def released(file: str) -> set[str]:
    """The lines of a file in `surface`."""
    return set((SURFACE / file).read_text().splitlines())
