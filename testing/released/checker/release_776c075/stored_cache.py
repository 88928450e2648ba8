"""The cache's fixture: the logs of two sites, and clients' disks with unsent writes."""

import json

from ..browser import send_indexeddb
from ..context import Context
from ..expect import Json, same
from ..layers import wait_for_site
from ..log import start_log
from ..packages import node_command
from ..sandbox import ANY_PORT, Sandbox


def with_offline_writes(objects: Json, register: Json) -> Json:
    """The objects below one prefix, after the writes that a client made offline have arrived."""
    text = {"text": "onlineoffline"} if objects.get("text") else {}
    written = {"counter": 11, "max": 10, "set": ["offline", "online"], "map": {"offline": 10, "online": 1}}
    return objects | written | text | {"register": register}


def cache(context: Context, sandbox: Sandbox) -> None:
    expected = context.unpack(sandbox, "cache")
    token = expected["token"]
    objects = expected["objects"]
    node = node_command(context, "cache.mjs")

    logs = [start_log(sandbox, context.flexlog, f"log-{index}", listen=f"127.0.0.1:2714{index}") for index in range(2)]
    flags = "--key", "key", "--listen", ANY_PORT, "--strict", "seats/"
    sites = [sandbox.start(context.site, "up", "--cluster", log.address, *flags) for log in logs]
    urls = [site.wait_for() for site in sites]
    group = {"sites": [{"site": site} for site in expected["sites"]], "removed": expected["removed"]}
    for url, log, site in zip(urls, logs, expected["sites"], strict=True):
        wait_for_site(url)
        same("the objects", objects, json.loads(sandbox.run(*node, "show", url, token)))
        status = json.loads(sandbox.try_run(context.site, "status", "--cluster", log.address, "--json").stdout)
        same("the sites", {"site": site} | group, status)

    objects["node"] = with_offline_writes(objects["node"], objects["node"]["register"] | {"word": "offline"})
    same("a disk in Node", objects, json.loads(sandbox.run(*node, "send", urls[1], token, "node.disk")))
    if send_indexeddb(context, sandbox, urls[0], token):
        objects["page"] = with_offline_writes(objects["page"], "offline")
    if context.rust:
        objects["rust"] = with_offline_writes(objects["rust"], "offline")
        sent = sandbox.run(context.rust / "released-cache", urls[0], token, "rust.disk")
        same("a disk in Rust", objects["rust"], json.loads(sent))
    for url in urls:
        same("the objects at the end", objects, json.loads(sandbox.run(*node, "write", url, token)))
