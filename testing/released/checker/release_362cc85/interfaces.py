"""Uses new clusters as the release's manual does, and compares their JSON, metrics, routes and Kafka versions."""

import re
import secrets
import sys

from .. import RELEASES
from ..context import Context
from ..expect import json_lines, kept, same, until
from ..handlers import SIGNING, start_handlers
from ..kafka import Kafka
from ..layers import Dev, Worker, start_site
from ..log import ALONE, start_log
from ..nodes import Cluster
from ..packages import node_command, python_env
from ..sandbox import ANY_PORT, Sandbox
from ..servers import free_port
from ..web import http, ok
from . import released
from .names import Names
from .openapi import check_routes

HANDLER_PORT = 25244


def nodes(context: Context, sandbox: Sandbox) -> None:
    (sandbox.dir / "secret").write_text(secrets.token_urlsafe(32))
    cluster = Cluster(context, sandbox, 25270, kafka=True)
    client, kafka = cluster.client, Kafka(cluster.brokers, sandbox.token("secret"))
    client.run("cluster", "init", "--shards", 1, "--replace-after", "1h")
    client.wait_until_healthy()
    versions = [f"request {key} version {it:02}" for key, low, high in kafka.versions() for it in range(low, high + 1)]
    kept("kafka-versions.txt", released("kafka-versions.txt"), versions)

    # What the commands show or change.
    kafka.create("topic", 1)
    producer = kafka.new_producer("till")
    kafka.produce("topic", 0, {"records": [["key", "value", []]], "producer": producer, "sequence": 0}, "till")
    kafka.commit_in("till", producer, "group", "topic", 1)
    kafka.commit("group", "topic", 0, 0)
    client.run("cert", "init", "--dir", "certs")
    client.run("cert", "issue", "client", "--dir", "certs")
    first = client.run("append", "a", "--tag", "t", "--header", "to=ann", stdin="one\n").strip()
    start_log(sandbox, context.flexlog, "stopped", *ALONE).server.stop()

    names = Names("nodes.txt")
    for line in (context.sources / "commands.txt").read_text().replace("FIRST", first).splitlines()[1:]:
        command, _, arguments = line.partition(":")
        output = client.json(*command.split(), *arguments.split(), stdin="line\n", code=int("--if-none" in line))
        names.record(f"flexlog {command}: ", output)
    # Some metrics count only failures.
    http("GET", f"{cluster.urls[0]}/v1/colors/absent/tail", **sandbox.bearer("secret"))
    names.check(*cluster.urls, **sandbox.bearer("secret"))


def sdks(context: Context, sandbox: Sandbox) -> None:
    log = start_log(sandbox, context.flexlog, "data", *ALONE, "--kafka", ANY_PORT)
    start_handlers(context, sandbox, "chat", HANDLER_PORT)
    worker = Worker(
        context, sandbox, "--cluster", log.address, "--application", "chat", "--cache", "cache", env=SIGNING
    )
    for port in HANDLER_PORT, HANDLER_PORT + 1:
        worker.admin("deploy", f"http://127.0.0.1:{port}/")
    kafka = Kafka([log.broker()])
    kafka.create("topic", 2)
    kafka.produce("topic", 1, {"records": [["ann", "paid", []]]})
    worker.admin(
        "consumer", "set", "topic", "--topic", "topic", "--function", "python.apply", "--dead-letter", "topic.dead"
    )
    worker.admin("schedule", "set", "nightly", "--cron", "30 2 * * *", "--function", "python.notes", "--input", "null")
    same("chat.mts", "ok\n", sandbox.run(*node_command(context, "chat.mts"), "tour", worker.url))
    same(
        "chat.py", "ok\n", sandbox.run(sys.executable, context.sources / "chat.py", worker.url, env=python_env(context))
    )
    worker.admin("consumer", "set", "till", "--color", "typescript.orders", "--function", "typescript.deposit")
    until("the topic is consumed", lambda: worker.call("python.notes", None).get("topic/1/ann") == "paid")
    until("the color is consumed", lambda: worker.call("typescript.add/till", 0) == 3)
    stuck, failing = (worker.call(f"python.{function}?wait=no", None)["id"] for function in ("fragile", "knock"))
    lists = [f"{worker.url}/_/calls?state={state}" for state in ("stuck", "failing")]
    until("two calls are in trouble", lambda: [len(ok("GET", url)) for url in lists] == [1, 1])

    names = Names("functions.txt")
    for route in "calls", "ended", "deployments", "schedules", "consumers", f"calls/{stuck}", f"calls/{failing}":
        names.record(f"GET /_/{re.sub('/.*', '/ID', route)}: ", ok("GET", f"{worker.url}/_/{route}"))
    cancel_all = {"action": "cancel", "filter": {}, "dry_run": True}
    names.record("POST /_/calls: ", ok("POST", f"{worker.url}/_/calls", cancel_all, Content_Type="application/json"))
    for page in "health", "ready", "_/", "_/history", f"_/call?id={stuck}", "_/triggers", "_/versions":
        ok("GET", f"{worker.url}/{page}")
    check_routes("openapi-functions.json", ok("GET", f"{worker.url}/openapi.json"))
    names.check(worker.url)


def cache_package(context: Context, sandbox: Sandbox) -> None:
    log = start_log(sandbox, context.flexlog, "data", *ALONE)
    (sandbox.dir / "key").write_text(secrets.token_hex(32))
    token = sandbox.run(context.site, "token", "--key", "key", "--who", "ann", "--read", "/", "--write", "/").strip()
    sandbox.run(context.site, "init", "--cluster", log.address)
    metrics = f"127.0.0.1:{free_port()}"
    url = start_site(context, sandbox, log.address, metrics)
    same("cache.mjs", "ok\n", sandbox.run(*node_command(context, "cache.mjs"), "tour", url, token))
    names = Names("cache.txt")
    for words in ("list", "/", "--json"), ("export", "/"):
        output = sandbox.run(context.site, *words, "--cluster", log.address)
        names.record(f"flexlog-cache-site {words[0]}: ", json_lines(output))
    names.check(f"http://{metrics}")


def edge_modules(context: Context, sandbox: Sandbox) -> None:
    """The tutorial's booking, and an alarm."""
    dev = Dev(context, sandbox, RELEASES / "776c075/programs/hotel.wasm")
    dev.admin("put", "fresh", "room/7/0101", '{"free": 1, "codes": []}')
    booked, refused = (http("POST", f"{dev.url}/fresh/book/7/0101") for _ in range(2))
    same("two bookings", [200, 409], [booked.status, refused.status])
    same("the header flexlog-ran", True, booked.headers["flexlog-ran"] in ("primary", "edge"))
    same("the room", {"free": 0, "codes": [booked.body]}, ok("GET", f"{dev.url}/fresh/room/7/0101"))
    dev.admin("deploy", "board", str(RELEASES / "fdda944/programs/board.wasm"))
    ok("POST", f"{dev.url}/board/schedule/lobby/1?in_ms=100", b"once")
    until("an alarm fires", lambda: ok("GET", f"{dev.url}/board/notes/lobby")["notes"] == [["note/lobby/1", "once"]])
    names = Names("edge.txt")
    names.record("flexlog-edge export: ", json_lines(dev.admin("export", "board")))
    names.check(dev.metrics_url)
