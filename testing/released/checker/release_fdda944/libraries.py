"""Runs the released programs of the log's libraries for JavaScript, Python, C and Go."""

import re
import shutil
import sys
from pathlib import Path

from .. import PROJECT
from ..context import Context
from ..expect import BUILD_SECONDS, Missing, kept, need, same
from ..log import Log, start_log
from ..openapi import check_routes
from ..sandbox import Sandbox
from ..web import ok
from .packages import packages

INCLUDE = PROJECT / "client/c/include"


def pairings(context: Context, sandbox: Sandbox, current: Path, released: Path) -> list[tuple[Path, Log]]:
    """Pairs both clients with the current server, and then the current client with the released server."""
    small = "--shards", 1, "--replicas", 1
    log = start_log(sandbox, context.flexlog, "data", *small)
    pairs = [(current, log), (released, log)]
    if program := context.released_flexlog(sandbox):
        pairs.append((current, start_log(sandbox, program, "data-released", *small)))
    return pairs


def check_http_clients(context: Context, sandbox: Sandbox, javascript: str, python: str) -> None:
    pairs = pairings(context, sandbox, *packages(context))
    check_routes(context.surface / "openapi.json", ok("GET", f"{pairs[0][1].url}/v1/openapi.json"))
    for folder, log in pairs:
        same(javascript, "ok\n", sandbox.run(need("node"), folder / javascript, log.url))
        env = sandbox.python_env(folder / "python")
        same(python, "ok\n", sandbox.run(sys.executable, context.sources / python, log.url, env=env))


def http_clients(context: Context, sandbox: Sandbox) -> None:
    check_http_clients(context, sandbox, "client.mjs", "headers.py")


def install_library(context: Context, sandbox: Sandbox) -> Path:
    """Returns a folder with cargo's shared library, or an installed one, under the names that linkers look for."""
    candidates = context.programs / "libflexlog_c.so", context.programs.parent / "lib/libflexlog.so.0"
    library = next(filter(Path.exists, candidates), None)
    if not library:
        raise Missing(f"{candidates[0]}: run 'cargo build -p flexlog-c'")
    folder = sandbox.dir / "lib"
    folder.mkdir()
    for name in "libflexlog.so", "libflexlog.so.0":
        (folder / name).symlink_to(library)
    return folder


def c_statuses(context: Context, _: Sandbox) -> None:
    headers = [(folder / "flexlog.h").read_text() for folder in (context.surface, INCLUDE)]
    kept("flexlog.h", *(re.findall(r"FLEXLOG_\w+ = -?\d+", header) for header in headers))


def c(context: Context, sandbox: Sandbox) -> None:
    """The current library with the checkout's header, and with the released one, which tests the ABI."""
    lib = install_library(context, sandbox)
    symbols = sandbox.run(need("nm"), "--dynamic", "--defined-only", lib / "libflexlog.so").splitlines()
    kept("symbols.txt", context.names.released("symbols.txt"), [line.split()[-1] for line in symbols])
    build = need("cc"), "-std=gnu99", "-Wall", "-Werror", "-Wno-deprecated-declarations", context.sources / "client.c"
    client = sandbox.dir / "client"
    for index, (include, log) in enumerate(pairings(context, sandbox, INCLUDE, context.surface)):
        sandbox.run(*build, "-I", include, "-L", lib, "-lflexlog", "-o", client)
        same("the library's name", True, b"libflexlog.so.0\0" in client.read_bytes())
        same("client.c", "ok\n", sandbox.run(client, log.address, f"c/{index}", env={"LD_LIBRARY_PATH": str(lib)}))


def go(context: Context, sandbox: Sandbox) -> None:
    lib = install_library(context, sandbox)
    need("pkg-config")
    description = f"Name: flexlog\nDescription:\nVersion: 0\nCflags: -I{INCLUDE}\nLibs: -L{lib} -lflexlog\n"
    (lib / "flexlog.pc").write_text(description)
    # Go's cache does not notice a changed header or library, but it does notice another folder.
    shutil.copytree(PROJECT / "client/go", sandbox.dir / "module")
    shutil.copy(context.sources / "client.go", sandbox.dir)
    manifest = "module released\ngo 1.21\nrequire flexlog v0.0.0\nreplace flexlog => ./module\n"
    (sandbox.dir / "go.mod").write_text(manifest)
    env = {"PKG_CONFIG_PATH": str(lib), "LD_LIBRARY_PATH": str(lib), "CGO_ENABLED": "1", "CC": need("cc")}
    env |= {"GOPROXY": "off", "GOTOOLCHAIN": "local", "GOFLAGS": "-mod=mod"}
    sandbox.run(need("go"), "build", "-o", "client", "client.go", env=env, timeout=BUILD_SECONDS)
    log = start_log(sandbox, context.flexlog, "data", "--replicas", 1)
    same("client.go", "ok\n", sandbox.run(sandbox.dir / "client", log.address, "go", env=env))
