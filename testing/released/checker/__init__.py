"""Checks that data stored by the release 776c075 opens in full, and that programs written against it still work."""

from pathlib import Path

RELEASE = Path(__file__).resolve().parent.parent
PROJECT = RELEASE.parents[2]
DATA = RELEASE / "data"
PROGRAMS = RELEASE / "programs"
SURFACE = RELEASE / "surface"
BUILT = RELEASE / "built"
