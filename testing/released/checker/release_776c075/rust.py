"""Builds the Rust programs that finish stored calls and send a stored disk."""

import os
import shutil
import subprocess
import tomllib
from pathlib import Path

from .. import PROJECT
from ..expect import Broken, need
from . import PROGRAMS


def third_party_profiles() -> list[str]:
    """The workspace's optimization levels for third-party crates, so that their builds are reused."""
    packages = tomllib.loads((PROJECT / "Cargo.toml").read_text())["profile"]["dev"].get("package", {})
    return [
        f'--config=profile.dev.package."{name}".opt-level={profile["opt-level"]}'
        for name, profile in packages.items()
        if not name.startswith("flexlog") and "opt-level" in profile
    ]


def build() -> Path:
    """Returns the programs' folder. They are a workspace of their own, so no other crate's features hide a break."""
    target = Path(os.environ.get("CARGO_TARGET_DIR", PROJECT / "target")).absolute()
    crate = target / "released-776c075"
    shutil.copytree(PROGRAMS / "rust", crate, dirs_exist_ok=True)
    manifest = (crate / "Cargo.toml.in").read_text()
    (crate / "Cargo.toml").write_text(manifest.replace('"PROJECT/', f'"{PROJECT}/'))
    shutil.copy(PROJECT / "Cargo.lock", crate)
    cargo = os.environ.get("CARGO") or need("cargo")
    command = [cargo, "build", "--quiet", f"--manifest-path={crate}/Cargo.toml", f"--target-dir={target}"]
    if subprocess.run([*command, *third_party_profiles()]).returncode:
        raise Broken("the released Rust programs do not build")
    return target / "debug"
