"""The programs under test, and the state that all parts of a run share."""

from dataclasses import dataclass, field
from pathlib import Path

from .names import Names


@dataclass
class Context:
    # The folder of the four programs.
    programs: Path
    # The folder of the built `programs/rust`, unless they are left out.
    rust: Path | None
    names: Names = field(default_factory=Names)
    # The checks that did not run, each with its reason.
    skipped: dict[str, str] = field(default_factory=dict)

    @property
    def flexlog(self) -> Path:
        return self.programs / "flexlog"

    @property
    def functions(self) -> Path:
        return self.programs / "flexlog-functions"

    @property
    def site(self) -> Path:
        return self.programs / "flexlog-cache-site"

    @property
    def edge(self) -> Path:
        return self.programs / "flexlog-edge"
