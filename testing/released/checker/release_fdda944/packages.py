"""Puts the released programs beside the npm and Python packages of the checkout, and beside those of the release."""

import functools
import shutil
import threading
from pathlib import Path
from typing import NamedTuple

from .. import PROJECT, RELEASES
from ..context import Context
from ..expect import BUILD_SECONDS, need
from ..layers import YJS
from ..sandbox import Sandbox, Word

BUILDING = threading.Lock()
# Each package with the folder of its `package.json`, and the folder of its sources in that.
TYPESCRIPT_PACKAGES = ("flexlog", ".", "client/javascript"), ("flexlog-functions", "functions/typescript", ".")
CHECKOUT_TOOLS = "typescript@7.1.2", "@types/node@26"
# What the released programs were written with. Their users need not change it to take a new package.
USERS_TOOLS = "typescript@5.9.3", "@types/node@20"


class Packages(NamedTuple):
    """Each folder has `node_modules`, `python` and the JavaScript programs."""

    current: Path
    released: Path


def packages(context: Context) -> Packages:
    with BUILDING:
        return build_programs(context.shared, context.commit, check_types=not context.only_stored)


def uvicorn_env(context: Context, *folders: Path) -> dict[str, str]:
    """The variables with which Python finds uvicorn and the modules in `folders`."""
    with BUILDING:
        install_uvicorn(context.shared)
    return context.shared.python_env(*folders)


@functools.cache
def install_uvicorn(sandbox: Sandbox) -> None:
    sandbox.pip_install("uvicorn", ">=0.30,<1")


def install_compiler(sandbox: Sandbox, folder: Path, check_types: bool, *packages: str) -> list[Word]:
    """Returns the command of the compiler that is among `packages`."""
    sandbox.npm_install(folder, *packages)
    tools = folder / "node_modules"
    tsc: list[Word] = [need("node"), tools / "typescript/bin/tsc", "--typeRoots", tools / "@types"]
    if not check_types:
        tsc += ["--noCheck", "--declaration", "false", "--declarationMap", "false"]
    return tsc


@functools.cache
def build_checkout(sandbox: Sandbox, check_types: bool) -> tuple[Path, list[Word]]:
    """Returns the folder of the checkout's packages, which all releases share, and the compiler of their programs."""
    users_tsc = install_compiler(sandbox, sandbox.dir, check_types, *USERS_TOOLS, YJS)
    tsc = install_compiler(sandbox, sandbox.dir / "tools", check_types, *CHECKOUT_TOOLS)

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
    return current, users_tsc


@functools.cache
def build_programs(sandbox: Sandbox, commit: str, check_types: bool) -> Packages:
    checkout, tsc = build_checkout(sandbox, check_types)
    release = RELEASES / commit
    current = sandbox.dir / commit / "current"
    shutil.copytree(checkout, current, dirs_exist_ok=True)
    shutil.copy(release / "programs/cache.mjs", current)
    programs = [shutil.copy(file, current) for file in release.glob("programs/*.mts")]
    flags = "--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022"
    sandbox.run(*tsc, *flags, *programs, timeout=BUILD_SECONDS)
    released = sandbox.extract(release / "built/packages.tar.zst", f"{commit}/released")
    for program in current.glob("*.mjs"):
        shutil.copy(program, released)
    return Packages(current, released)
