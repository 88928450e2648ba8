"""Checks that data stored by the releases opens in full, and that programs written against the latest still work."""

from pathlib import Path

RELEASES = Path(__file__).resolve().parent.parent
PROJECT = RELEASES.parents[1]
