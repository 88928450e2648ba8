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

from . import clients, options, rust, stored_cache, stored_edge, stored_functions, stored_log
from .context import Context
from .expect import Broken, Missing
from .sandbox import Sandbox, clean_up_on_signals

# The slowest come first.
PARTS = {
    part.__name__.replace("_", "-"): part
    for part in (
        stored_log.cluster,
        stored_cache.cache,
        stored_log.up,
        stored_log.up_killed,
        stored_log.up_shards,
        stored_log.backup,
        stored_log.cluster_etcd,
        stored_functions.functions,
        stored_functions.functions_postgres,
        stored_functions.functions_valkey,
        stored_functions.functions_keys,
        stored_functions.functions_promises,
        stored_edge.edge,
        stored_edge.edge_keys,
        clients.programs,
        clients.python,
        options.flags,
    )
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="ci/released",
        description="Checks that data stored by the release 776c075 opens, and that programs written against it work.",
        epilog="FLEXLOG_RELEASED_BINARIES names a folder with that release's flexlog or flexlog.xz. A check that lacks "
        "its tool is skipped; with FLEXLOG_REQUIRE_ALL=1 it fails.",
    )
    parser.add_argument("folder", type=Path, nargs="?", help="the folder of the four programs, such as target/debug")
    parser.add_argument("parts", nargs="*", metavar="part", help=f"run only these: {', '.join(PARTS)}")
    rust_mode = parser.add_mutually_exclusive_group()
    rust_mode.add_argument("--no-rust", action="store_true", help="skip the Rust programs, which take minutes to build")
    rust_mode.add_argument("--only-build", action="store_true", help="build the Rust programs and run nothing")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"unknown part '{min(unknown)}': expected one of {', '.join(PARTS)}")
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
    print(f"{name:<20}{time.monotonic() - start:4.0f} s  {verdict}\n", end="", flush=True)
    return verdict.startswith("BROKEN")


def run(context: Context, chosen: list[str]) -> list[str]:
    """Returns the names of the broken parts."""

    def is_broken(name: str) -> bool:
        with Sandbox() as sandbox:
            return attempt(context, name, lambda: PARTS[name](context, sandbox))

    names = [name for name in PARTS if name in chosen or not chosen]
    with ThreadPoolExecutor(3) as pool:
        broken = [name for name, failed in zip(names, pool.map(is_broken, names), strict=True) if failed]
    if chosen or broken:
        return broken
    only_in_part = {"cache": "flexlog-cache-site", "cluster-etcd": "flexlog cert"}
    unseen = tuple(command for part, command in only_in_part.items() if part in context.skipped)
    return ["names"] if attempt(context, "names", lambda: context.names.check(unseen)) else []


def main() -> int:
    arguments = parse_arguments()
    try:
        rust_programs = None if arguments.no_rust else rust.build()
    except Broken as error:
        sys.exit(f"776c075: {error}")
    except Missing as tool:
        sys.exit(f"776c075: {tool} is missing: install it, or pass --no-rust")
    if arguments.only_build:
        return 0
    context = Context(arguments.folder.absolute(), rust_programs)
    if arguments.no_rust:
        context.skipped["the Rust programs"] = "--no-rust"
    clean_up_on_signals()
    # Some fixtures have their ports stored in them, so only one run at a time is possible on a machine.
    lock = os.open(Path(tempfile.gettempdir()) / "flexlog-released-776c075.lock", os.O_CREAT | os.O_RDONLY, 0o644)
    fcntl.flock(lock, fcntl.LOCK_EX)
    broken = run(context, arguments.parts)

    for name, reason in sorted(context.skipped.items()):
        print(f"776c075: SKIPPED {name}: {reason}")
    if broken:
        print(f"776c075: BROKEN: {', '.join(broken)}")
        return 1
    if context.skipped and os.environ.get("FLEXLOG_REQUIRE_ALL"):
        print("776c075: FAILED: checks were skipped, and FLEXLOG_REQUIRE_ALL is set")
        return 1
    print("776c075: all checks that ran have passed")
    return 0


sys.exit(main())
