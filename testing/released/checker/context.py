"""The programs under test, and the state that the parts of one release share."""

import json
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from . import RELEASES
from .expect import Json
from .sandbox import Sandbox


@dataclass
class Context:
    commit: str
    # Whether to leave out the checks that need the previous release, a native compiler, a browser or another server.
    only_stored: bool
    # For files that several parts use.
    shared: Sandbox
    # The folder of the four programs.
    programs: Path
    # The folder of the built `776c075/programs/rust`, unless they are left out.
    rust: Path | None
    # The checks that did not run, each with its reason.
    skipped: dict[str, str] = field(default_factory=dict)

    @property
    def sources(self) -> Path:
        """The folder of the programs that were written against the release."""
        return RELEASES / self.commit / "programs"

    def unpack(self, sandbox: Sandbox, fixture: str) -> Json:
        """Extracts a fixture in place of any earlier one, and returns its expected values."""
        data = RELEASES / self.commit / "data"
        for folder in "data", "archive", "backup", "state-cache":
            shutil.rmtree(sandbox.dir / folder, ignore_errors=True)
        sandbox.extract(data / f"{fixture}.tar.zst")
        return json.loads((data / f"{fixture}.json").read_text())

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
