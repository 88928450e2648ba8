"""Puts a release's programs beside the npm and Python packages of the checkout."""

import functools
import shutil
import threading
from pathlib import Path

from . import PROJECT, RELEASES
from .context import Context
from .expect import BUILD_SECONDS, need
from .sandbox import Sandbox, Word

BUILDING = threading.Lock()
# Each package with the folder of its `package.json`, and the folder of its sources in that.
TYPESCRIPT_PACKAGES = ("flexlog", ".", "client/javascript"), ("flexlog-functions", "functions/typescript", ".")
NPM_PACKAGES = "typescript@7.1.2", "@types/node@26", "yjs@13.6.33"
PIP_PACKAGES = {"uvicorn": "uvicorn>=0.30,<1", "httpx": "httpx>=0.28,<1", "confluent_kafka": "confluent-kafka>=2.16,<3"}


def programs_folder(context: Context) -> Path:
    """A copy of the release's programs, where Node.js finds the packages."""
    with BUILDING:
        return copy_programs(context.shared, context.commit, check_types=not context.only_stored)


def node_command(context: Context, program: str) -> list[Word]:
    return [need("node"), programs_folder(context) / program]


def python_env(context: Context, *modules: str, packages: Path | None = None) -> dict[str, str]:
    """The variables with which Python finds the release's programs, these `PIP_PACKAGES`, and our packages.

    Those are the checkout's, unless `packages` names a folder with others.
    """
    with BUILDING:
        for module in modules:
            install_module(context.shared, module)
    own = [packages] if packages else [PROJECT / "python/src", PROJECT / "functions/python/src"]
    return context.shared.python_env(*own, context.sources)


def compiler(sandbox: Sandbox) -> list[Word]:
    """The TypeScript compiler that `programs_folder` has installed in the shared sandbox."""
    modules = sandbox.dir / "node_modules"
    return [need("node"), modules / "typescript/bin/tsc", "--typeRoots", modules / "@types"]


@functools.cache
def install_module(sandbox: Sandbox, module: str) -> None:
    sandbox.pip_install(module, PIP_PACKAGES[module])


@functools.cache
def build_checkout(sandbox: Sandbox, check_types: bool) -> None:
    sandbox.npm_install(sandbox.dir, *NPM_PACKAGES)
    tsc = compiler(sandbox)
    if not check_types:
        tsc += ["--noCheck", "--declaration", "false", "--declarationMap", "false"]
    modules = sandbox.dir / "node_modules"
    for name, root, sources in TYPESCRIPT_PACKAGES:
        config = PROJECT / root / sources / "tsconfig.build.json"
        sandbox.run(*tsc, "--project", config, "--outDir", modules / name / sources / "dist", timeout=BUILD_SECONDS)
        shutil.copy(PROJECT / root / "package.json", modules / name)
    for path in "js", "dist":
        shutil.copytree(PROJECT / "cache/web" / path, modules / "flexlog-cache" / path, dirs_exist_ok=True)
    shutil.copy(PROJECT / "cache/web/package.json", modules / "flexlog-cache")


@functools.cache
def copy_programs(sandbox: Sandbox, commit: str, check_types: bool) -> Path:
    build_checkout(sandbox, check_types)
    return shutil.copytree(RELEASES / commit / "programs", sandbox.dir / commit)
