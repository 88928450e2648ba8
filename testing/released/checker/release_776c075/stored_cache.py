"""The cache's fixture: the logs of two sites, and clients' disks with unsent writes."""

import json
import shutil
import tempfile
from pathlib import Path

from .. import PROJECT
from ..browser import send_indexeddb
from ..context import Context
from ..expect import Json, Missing, same
from ..layers import YJS, cache_command, wait_for_site
from ..log import start_log
from ..sandbox import ANY_PORT, Sandbox
from . import BUILT, PROGRAMS

PACKAGE = PROJECT / "cache/web"


def install(sandbox: Sandbox, package: Path) -> tuple[list[str], bool]:
    """Puts `programs/cache.mjs` beside an npm package. Returns its command, and whether Yjs could be installed."""
    folder = Path(tempfile.mkdtemp(dir=sandbox.dir))
    shutil.copy(PROGRAMS / "cache.mjs", folder)
    command = cache_command(folder)
    try:
        sandbox.npm_install(folder, YJS)
        has_yjs = True
    except Missing:
        has_yjs = False
    shutil.copytree(package, folder / "node_modules/flexlog-cache", ignore=shutil.ignore_patterns("node_modules"))
    return command, has_yjs


def with_offline_writes(objects: Json, register: Json) -> Json:
    """The objects below one prefix, after the writes that a client made offline have arrived."""
    text = {"text": "onlineoffline"} if objects.get("text") else {}
    written = {"counter": 11, "max": 10, "set": ["offline", "online"], "map": {"offline": 10, "online": 1}}
    return objects | written | text | {"register": register}


def cache(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "cache")
    token = expected["token"]
    objects = expected["objects"]
    node, has_yjs = install(sandbox, PACKAGE)
    released_node, _ = install(sandbox, sandbox.extract(BUILT / "npm.tar.zst", "npm"))
    if not has_yjs:
        context.skipped["texts"] = "npm cannot install yjs"
        for prefix in "node", "rust", "page":
            del objects[prefix]["text"]

    logs = [start_log(sandbox, context.flexlog, f"log-{index}", listen=f"127.0.0.1:2714{index}") for index in range(2)]
    flags = "--key", "key", "--listen", ANY_PORT, "--strict", "seats/"
    sites = [sandbox.start(context.site, "up", "--log", log.address, *flags) for log in logs]
    urls = [site.wait_for() for site in sites]
    group = {"sites": [{"site": site} for site in expected["sites"]], "removed": expected["removed"]}
    for url, log, site in zip(urls, logs, expected["sites"], strict=True):
        wait_for_site(url)
        same("the objects", objects, json.loads(sandbox.run(*node, "show", url, token)))
        status = json.loads(sandbox.try_run(context.site, "status", "--log", log.address, "--json").stdout)
        same("the sites", {"site": site} | group, context.names.record("flexlog-cache-site status: ", status))

    objects["node"] = with_offline_writes(objects["node"], objects["node"]["register"] | {"word": "offline"})
    same("a disk in Node", objects, json.loads(sandbox.run(*node, "send", urls[1], token, "node.disk")))
    if send_indexeddb(context, sandbox, urls[0], token):
        objects["page"] = with_offline_writes(objects["page"], "offline")
    rust = context.rust / "released-cache" if context.rust else None
    if rust:
        objects["rust"] = with_offline_writes(objects["rust"], "offline")
        same("a disk in Rust", objects["rust"], json.loads(sandbox.run(rust, "send", urls[0], token, "rust.disk")))

    for command, url in zip((node, released_node), urls, strict=True):
        # The tour's writes follow the others, so they are durable only when those are.
        same("cache.mjs", "ok\n", sandbox.run(*command, "tour", url, token))
        same("the objects at the end", objects, json.loads(sandbox.run(*command, "show", url, token)))
    if rust:
        sites[0].stop()
        sandbox.start(rust, "site", logs[0].address, "key", ANY_PORT).wait_for()
        same("cache.rs", "ok\n", sandbox.run(rust, "book", urls[1], token, "rust.disk"))
