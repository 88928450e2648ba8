"""Starts `flexlog serve` on stored folders."""

from pathlib import Path

from ..context import Context
from ..log import SIZES, Client, Log
from ..sandbox import ANY_PORT, Sandbox, Server

RIGHTS = "--access", "rights", "--secret-file", "secret"
TLS = "--cert", "certs/node.pem", "--key", "certs/node.key", "--ca", "certs/ca.pem"


class Cluster:
    """A cluster with a node for each program, at consecutive ports. The Kafka ports are five higher."""

    def __init__(self, context: Context, sandbox: Sandbox, programs: list[Path], port: int, kafka: bool) -> None:
        addresses = [f"127.0.0.1:{port + index}" for index in range(len(programs))]
        self.brokers = [f"127.0.0.1:{port + 5 + index}" for index in range(len(programs))]
        self.client = Client(sandbox, context.flexlog, ",".join(addresses), {"FLEXLOG_TOKEN_FILE": "secret"})
        self.nodes: list[Server] = []
        for index, program in enumerate(programs):
            flags = ["--dir", f"data/n{index}", "--name", f"n{index}", "--zone", f"z{index}", "--drain-timeout", "3s"]
            flags += ["--peers", self.client.address, "--listen", addresses[index], "--http", ANY_PORT]
            if kafka:
                flags += ["--kafka", self.brokers[index]]
            self.nodes.append(sandbox.start(program, "serve", *flags, *SIZES, *RIGHTS))
        self.urls = [node.http_url() for node in self.nodes]


def start_with_tls(context: Context, sandbox: Sandbox, *flags: str) -> Log:
    """A single node."""
    place = "--dir", "data", "--listen", "127.0.0.1:27230", "--http", ANY_PORT
    server = sandbox.start(context.flexlog, "serve", *place, *SIZES, *RIGHTS, *TLS, *flags)
    address = server.wait_for()
    client = Client(sandbox, context.flexlog, address, {"FLEXLOG_TOKEN_FILE": "secret", "FLEXLOG_CA": "certs/ca.pem"})
    return Log(server, client, address, server.http_url())
