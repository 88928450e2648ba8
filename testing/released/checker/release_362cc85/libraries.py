"""Runs the released programs of the log: the command, HTTP, and the libraries for Python, JavaScript, C and Go."""

import os
import re
import shutil
import sys
from pathlib import Path

from .. import PROJECT
from ..context import Context
from ..expect import BUILD_SECONDS, Missing, kept, need, same
from ..kafka import Kafka
from ..log import ALONE, Log, start_log
from ..packages import compiler, node_command, programs_folder, python_env
from ..sandbox import ANY_PORT, Sandbox
from ..web import ok
from . import SURFACE, released
from .openapi import check_routes

INCLUDE = PROJECT / "client/c/include"
# Each transaction's record, and whether it is committed. The last stays open.
PARCELS = ("tea", True), ("lost", False), ("cake", True), ("milk", True), ("bread", None)


def command_env(context: Context, log: Log) -> dict[str, str]:
    """The variables with which a script finds the command and the cluster."""
    return {"PATH": f"{context.programs}{os.pathsep}{os.environ['PATH']}", "FLEXLOG_CLUSTER": log.address}


def log_with_parcels(context: Context, sandbox: Sandbox) -> Log:
    log = start_log(sandbox, context.flexlog, "data", *ALONE, "--kafka", ANY_PORT)
    client = Kafka([log.broker()])
    client.create("parcels", 1)
    producer = client.new_producer("shipping")
    for sequence, (text, commit) in enumerate(PARCELS):
        batch = {"records": [[None, text, []]], "producer": producer, "sequence": sequence}
        client.produce("parcels", 0, batch, "shipping")
        if commit is not None:
            client.end("shipping", producer, commit)
    return log


def shell(context: Context, sandbox: Sandbox) -> None:
    log = start_log(sandbox, context.flexlog, "data", "--shards", 1)
    same("shell.sh", "ok\n", sandbox.run("bash", context.sources / "shell.sh", env=command_env(context, log)))


def curl(context: Context, sandbox: Sandbox) -> None:
    log = start_log(sandbox, context.flexlog, "data", *ALONE)
    check_routes("openapi.json", ok("GET", f"{log.url}/v1/openapi.json"))
    need("curl")
    need("jq")
    same("http.sh", "ok\n", sandbox.run("bash", context.sources / "http.sh", log.url))


def python(context: Context, sandbox: Sandbox) -> None:
    log = start_log(sandbox, context.flexlog, "data", *ALONE, "--kafka", ANY_PORT)
    env = python_env(context, "httpx", "confluent_kafka") | command_env(context, log)
    for program, *words in ("client.py", log.url), ("transactions.py", log.broker(), log.url):
        same(program, "ok\n", sandbox.run(sys.executable, context.sources / program, *words, env=env))


def javascript(context: Context, sandbox: Sandbox) -> None:
    """Also checks the types of both npm packages."""
    programs = list(programs_folder(context).glob("*.mts"))
    flags = "--noEmit", "--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022", "--types", "node"
    sandbox.run(*compiler(context.shared), *flags, *programs, timeout=BUILD_SECONDS)
    same(
        "client.mts", "ok\n", sandbox.run(*node_command(context, "client.mts"), log_with_parcels(context, sandbox).url)
    )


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


def c(context: Context, sandbox: Sandbox) -> None:
    """The current library with the checkout's header, and with the released one, which tests the ABI."""
    headers = [(folder / "flexlog.h").read_text() for folder in (SURFACE, INCLUDE)]
    kept("flexlog.h", *(re.findall(r"FLEXLOG_\w+ = -?\d+", header) for header in headers))
    lib = install_library(context, sandbox)
    symbols = sandbox.run(need("nm"), "--dynamic", "--defined-only", lib / "libflexlog.so").splitlines()
    kept("symbols.txt", released("symbols.txt"), [line.split()[-1] for line in symbols])
    build = need("cc"), "-std=gnu99", "-Wall", "-Werror", "-Wno-deprecated-declarations", context.sources / "client.c"
    client = sandbox.dir / "client"
    log = log_with_parcels(context, sandbox)
    for index, include in enumerate([INCLUDE, SURFACE]):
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
    log = log_with_parcels(context, sandbox)
    same("client.go", "ok\n", sandbox.run(sandbox.dir / "client", log.address, "go", env=env))
