"""The command line: compares the transcripts, and proves that the comparison notices a planted difference."""

import argparse
import functools
import shlex
import subprocess
import sys
from pathlib import Path

from .. import PROJECT
from ..expect import Broken, Json, same
from ..sandbox import Sandbox, clean_up_on_signals
from .accepted import ACCEPTED, Accepted
from .scripts import ADDED, Script, records
from .transcript import Transcript

# A program with another exit code, a renamed field and a changed record.
PLANTED = """#!/bin/sh
case "$*" in
"read missing") exit 0 ;;
"colors --json") {program} "$@" | sed 's/"name"/"title"/' ;;
"read orders 1.3") {program} "$@" | tr a-z A-Z ;;
*) exec {program} "$@" ;;
esac
"""


@functools.cache
def results(program: Path, script: Script) -> dict[str, Json]:
    with Sandbox() as sandbox:
        transcript = Transcript(program, sandbox)
        script(transcript)
    return {f"{script.__name__}: {line}": result for line, result in transcript.results.items()}


def faults(old: dict[str, Json], new: dict[str, Json], accepted: list[Accepted]) -> dict[str, str]:
    """The differences that are not accepted, and the accepted ones that do not occur, by line."""
    found = {}
    for line, result in old.items():
        try:
            same("result", result, new[line])
        except Broken as difference:
            found[line] = str(difference)
    for entry in accepted:
        if entry.line not in found:
            found[entry.line] = "it does not differ: remove it from accepted.py"
        elif new[entry.line]["code"] == entry.code:
            del found[entry.line]
    return found


def check_planted(program: Path, folder: Path) -> None:
    planted = folder / "planted"
    planted.write_text(PLANTED.format(program=shlex.quote(str(program))))
    planted.chmod(0o755)
    wrong = [Accepted("", "records: read missing", 2, "another code"), Accepted("", "records: read orders", 0, "stale")]
    found = faults(results(program, records), results(planted, records), wrong)
    lines = "colors --json", "read missing", "read orders", "read orders 1.3"
    same("the planted differences", [f"records: {line}" for line in lines], sorted(found))
    print("the planted differences were found")


def compare(release: str, scripts: list[Script], program: Path, folder: Path) -> bool:
    """Prints the faults, and returns whether there are none."""
    released = folder / release
    if subprocess.run([PROJECT / "ci/released-programs", "--place", release, "flexlog", released]).returncode:
        raise Broken(f"the program of {release} is missing: run 'ci/released-programs {release}'")
    old: dict[str, Json] = {}
    new: dict[str, Json] = {}
    for script in scripts:
        old |= results(released, script)
        new |= results(program, script)
    accepted = [entry for entry in ACCEPTED if release in entry.releases.split()]
    found = faults(old, new, accepted)
    for line, fault in found.items():
        print(f"{release}: BROKEN: {line}: {fault}")
    print(f"{release}: {len(old)} lines, {len(accepted)} accepted differences, {len(found)} faults", flush=True)
    return not found


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="ci/command-lines",
        description="Runs the same command lines with each released program and a new one, and compares their exit "
        "codes and machine-readable output. JSON objects may gain fields.",
        epilog="ci/released-programs provides the programs of the releases.",
    )
    parser.add_argument("program", type=Path, help="the new flexlog, such as target/debug/flexlog")
    program = parser.parse_args().program.absolute()
    if not program.is_file():
        parser.error(f"{program} is missing: run 'cargo build --bin flexlog'")
    clean_up_on_signals()
    scripts: list[Script] = []
    has_passed = True
    with Sandbox() as sandbox:
        try:
            for release, added in ADDED.items():
                scripts += added
                has_passed &= compare(release, scripts, program, sandbox.dir)
            check_planted(program, sandbox.dir)
        except Broken as error:
            sys.exit(f"command-lines: {error}")
    return 0 if has_passed else 1


sys.exit(main())
