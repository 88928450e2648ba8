"""The checks of what was new in the release 776c075."""

from .. import RELEASES

PROGRAMS = RELEASES / "776c075/programs"
