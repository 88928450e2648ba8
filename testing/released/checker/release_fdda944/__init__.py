"""The checks of what was new in the release fdda944."""

from .. import RELEASES

PROGRAMS = RELEASES / "fdda944/programs"
