"""The command line: runs the parts and reports on them."""

import argparse
import fcntl
import os
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .context import Context
from .expect import Broken, Missing
from .parts import PARTS, Part
from .release_776c075 import rust
from .sandbox import Sandbox, clean_up_on_signals

# Parts mostly wait for timers of the servers.
PARALLEL_PARTS = 4


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="ci/released",
        description="Checks that data stored by the releases opens, and that the latest one's programs work.",
        epilog="A check that lacks its tool is skipped; with FLEXLOG_REQUIRE_ALL=1 it fails. "
        f"The parts: {', '.join(sorted(map(str, PARTS)))}.",
    )
    parser.add_argument("folder", type=Path, nargs="?", help="the folder of the four programs, such as target/debug")
    parser.add_argument("parts", nargs="*", metavar="part", help="run only these, each as COMMIT/NAME, COMMIT or NAME")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--no-rust", action="store_true", help="skip the Rust programs, which take minutes to build")
    mode.add_argument("--only-build", action="store_true", help="build the Rust programs and run nothing")
    mode.add_argument(
        "--stored",
        action="store_true",
        help="check only the stored data that needs no Rust, browser or other server, and the options and the chart",
    )
    arguments = parser.parse_intermixed_args()
    parts = [part for part in PARTS if part.in_stored or not arguments.stored]
    if unknown := set(arguments.parts).difference(*(part.selectors for part in parts)):
        parser.error(f"unknown part '{min(unknown)}': expected one of {', '.join(sorted(map(str, parts)))}")
    arguments.chosen = [part for part in parts if not arguments.parts or part.selectors & set(arguments.parts)]
    if not arguments.only_build:
        if arguments.folder is None:
            parser.error("name the folder of the four programs, such as target/debug")
        for name in "flexlog", "flexlog-functions", "flexlog-cache-site", "flexlog-edge":
            if not (arguments.folder / name).is_file():
                parser.error(f"{arguments.folder / name} is missing: run 'cargo build --bin {name}'")
    return arguments


def attempt(context: Context, name: str, check: Callable[[], None]) -> bool:
    """Runs a check and prints its verdict. Returns whether it is broken."""
    start = time.monotonic()
    try:
        check()
        verdict = "ok"
    except Missing as tool:
        context.skipped[name] = f"needs {tool}"
        verdict = "SKIPPED"
    except Exception as error:
        verdict = f"BROKEN: {error if isinstance(error, Broken) else repr(error)}"
    # One write, because parts run in several threads.
    print(f"{context.commit}/{name:<22}{time.monotonic() - start:4.0f} s  {verdict}\n", end="", flush=True)
    return verdict.startswith("BROKEN")


def run(contexts: dict[str, Context], chosen: list[Part]) -> list[str]:
    """Returns the names of the broken parts."""

    def is_broken(part: Part) -> bool:
        context = contexts[part.commit]
        with Sandbox() as sandbox:
            return attempt(context, part.name, lambda: part.check(context, sandbox))

    with ThreadPoolExecutor(PARALLEL_PARTS) as pool:
        return [str(part) for part, failed in zip(chosen, pool.map(is_broken, chosen), strict=True) if failed]


def main() -> int:
    arguments = parse_arguments()
    commits = sorted({part.commit for part in arguments.chosen})
    uses_rust = any(part.uses_rust for part in arguments.chosen) and not arguments.stored
    try:
        rust_programs = rust.build() if uses_rust and not arguments.no_rust else None
    except Broken as error:
        sys.exit(f"released: {error}")
    except Missing as tool:
        sys.exit(f"released: {tool} is missing: install it, or pass --no-rust")
    if arguments.only_build:
        return 0
    clean_up_on_signals()
    # Some fixtures have their ports stored in them, so only one run at a time is possible on a machine.
    lock = os.open(Path(tempfile.gettempdir()) / "flexlog-released.lock", os.O_CREAT | os.O_RDONLY, 0o644)
    fcntl.flock(lock, fcntl.LOCK_EX)
    with Sandbox() as shared:
        programs = arguments.folder.absolute()
        contexts = {commit: Context(commit, arguments.stored, shared, programs, rust_programs) for commit in commits}
        if uses_rust and arguments.no_rust:
            contexts["776c075"].skipped["the Rust programs"] = "--no-rust"
        broken = run(contexts, arguments.chosen)

    for commit, context in contexts.items():
        for name, reason in sorted(context.skipped.items()):
            print(f"{commit}: SKIPPED {name}: {reason}")
    if broken:
        print(f"released: BROKEN: {', '.join(broken)}")
        return 1
    if any(context.skipped for context in contexts.values()) and os.environ.get("FLEXLOG_REQUIRE_ALL"):
        print("released: FAILED: checks were skipped, and FLEXLOG_REQUIRE_ALL is set")
        return 1
    print("released: all checks that ran have passed")
    return 0


sys.exit(main())
