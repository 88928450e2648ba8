"""The programs under test, and the state that the parts of one release share."""

import json
import shutil
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from . import PROJECT, RELEASES
from .expect import Json
from .names import Names
from .sandbox import Sandbox

# The exit code of `ci/released-programs --place` for a program that is missing.
NOT_BUILT = 3


@dataclass
class Context:
    commit: str
    # Whether to leave out the checks that need an old program, a native compiler, a browser or another server.
    only_stored: bool
    # For files that several parts use.
    shared: Sandbox
    # The folder of the four programs.
    programs: Path
    # The folder of the built `776c075/programs/rust`, unless they are left out.
    rust: Path | None
    # The checks that did not run, each with its reason.
    skipped: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.surface = RELEASES / self.commit / "surface"
        # The programs that were written against the release.
        self.sources = RELEASES / self.commit / "programs"
        self.names = Names(self.surface)

    def unpack(self, sandbox: Sandbox, fixture: str) -> Json:
        """Extracts a fixture in place of any earlier one, and returns its expected values."""
        data = RELEASES / self.commit / "data"
        for folder in "data", "archive", "state-cache":
            shutil.rmtree(sandbox.dir / folder, ignore_errors=True)
        sandbox.extract(data / f"{fixture}.tar.zst")
        return json.loads((data / f"{fixture}.json").read_text())

    def released_flexlog(self, sandbox: Sandbox) -> Path | None:
        """The release's own command, unless it is left out or missing."""
        if self.only_stored:
            return None
        program = sandbox.dir / "flexlog"
        placed = subprocess.run([PROJECT / "ci/released-programs", "--place", self.commit, "flexlog", program])
        if placed.returncode == NOT_BUILT:
            self.skipped["the released program"] = f"run 'ci/released-programs {self.commit}'"
            return None
        placed.check_returncode()
        return program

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
