"""Puts the released programs beside the npm and Python packages of the checkout, and beside those of the release."""

import functools
import shutil
import threading
from pathlib import Path
from typing import NamedTuple

from .. import PROJECT
from ..context import Context
from ..expect import BUILD_SECONDS, need
from ..layers import YJS
from ..sandbox import Sandbox, Word
from . import BUILT, PROGRAMS

BUILDING = threading.Lock()
# Each package with the folder of its `package.json`, and the folder of its sources in that.
TYPESCRIPT_PACKAGES = ("flexlog", ".", "client/javascript"), ("flexlog-functions", "functions/typescript", ".")


class Packages(NamedTuple):
    """Each folder has `node_modules`, `python` and the JavaScript programs."""

    current: Path
    released: Path


def packages(context: Context) -> Packages:
    with BUILDING:
        return build(context.shared, check_types=not context.only_stored)


@functools.cache
def build(sandbox: Sandbox, check_types: bool) -> Packages:
    sandbox.npm_install(sandbox.dir, "typescript@5.9.3", "@types/node@20", YJS)
    tools = sandbox.dir / "node_modules"
    tsc: list[Word] = [need("node"), tools / "typescript/bin/tsc", "--typeRoots", tools / "@types"]
    if not check_types:
        tsc += ["--noCheck", "--declaration", "false", "--declarationMap", "false"]

    current = sandbox.dir / "current"
    # After a failure, the next part tries again and must report the same error.
    shutil.rmtree(current, ignore_errors=True)
    modules = current / "node_modules"
    for name, root, sources in TYPESCRIPT_PACKAGES:
        config = PROJECT / root / sources / "tsconfig.build.json"
        sandbox.run(*tsc, "--project", config, "--outDir", modules / name / sources / "dist", timeout=BUILD_SECONDS)
        shutil.copy(PROJECT / root / "package.json", modules / name)
    for path in "js", "dist":
        shutil.copytree(PROJECT / "cache/web" / path, modules / "flexlog-cache" / path)
    shutil.copy(PROJECT / "cache/web/package.json", modules / "flexlog-cache")
    for path in "python/src/flexlog", "functions/python/src/flexlog_functions":
        shutil.copytree(PROJECT / path, current / "python" / Path(path).name)

    shutil.copy(PROGRAMS / "cache.mjs", current)
    programs = [shutil.copy(file, current) for file in PROGRAMS.glob("*.mts")]
    flags = "--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022"
    sandbox.run(*tsc, *flags, *programs, timeout=BUILD_SECONDS)
    released = sandbox.extract(BUILT / "packages.tar.zst", "released")
    for program in current.glob("*.mjs"):
        shutil.copy(program, released)
    return Packages(current, released)
