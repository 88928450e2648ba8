"""Starts `flexlog serve` on stored folders."""

from .context import Context
from .expect import same
from .log import SIZES, Client, Log
from .sandbox import ANY_PORT, Sandbox, Server, Word

RIGHTS = "--access", "rights", "--secret-file", "secret"
TLS = "--cert", "certs/node.pem", "--key", "certs/node.key", "--ca", "certs/ca.pem"


class Cluster:
    """Three nodes with rights, at consecutive ports. The Kafka ports are five higher."""

    def __init__(self, context: Context, sandbox: Sandbox, port: int, kafka: bool) -> None:
        addresses = [f"127.0.0.1:{port + index}" for index in range(3)]
        self.brokers = [f"127.0.0.1:{port + 5 + index}" for index in range(3)]
        self.client = Client(sandbox, context.flexlog, ",".join(addresses), {"FLEXLOG_TOKEN_FILE": "secret"})
        self.nodes: list[Server] = []
        for index in range(3):
            flags = ["--dir", f"data/n{index}", "--name", f"n{index}", "--zone", f"z{index}", "--drain-timeout", "3s"]
            flags += ["--peers", self.client.address, "--listen", addresses[index], "--http", ANY_PORT]
            if kafka:
                flags += ["--kafka", self.brokers[index]]
            self.nodes.append(sandbox.start(context.flexlog, "serve", *flags, *SIZES, *RIGHTS))

    @property
    def urls(self) -> list[str]:
        """A node prints its URL only once it has a cluster."""
        return [node.http_url() for node in self.nodes]


def check_sound(context: Context, sandbox: Sandbox, fixture: str, folder: str, *flags: Word) -> None:
    """A cluster would repair one replica that it cannot read, so its folders are verified before it starts."""
    same(
        f"{fixture}: verify {folder}",
        [{"sound": True}],
        Client(sandbox, context.flexlog).json("verify", folder, *flags),
    )


def open_cluster(context: Context, sandbox: Sandbox, fixture: str, port: int, kafka: bool = False) -> Cluster:
    """Verifies three unpacked nodes, starts them, and waits until they are healthy."""
    for index in range(3):
        check_sound(context, sandbox, fixture, f"data/n{index}")
    cluster = Cluster(context, sandbox, port, kafka)
    cluster.client.wait_until_healthy()
    return cluster


def start_with_tls(context: Context, sandbox: Sandbox, *flags: str) -> Log:
    """A single node."""
    place = "--dir", "data", "--listen", "127.0.0.1:27230", "--http", ANY_PORT
    server = sandbox.start(context.flexlog, "serve", *place, *SIZES, *RIGHTS, *TLS, *flags)
    address = server.wait_for()
    client = Client(sandbox, context.flexlog, address, {"FLEXLOG_TOKEN_FILE": "secret", "FLEXLOG_CA": "certs/ca.pem"})
    return Log(server, client, address, server.http_url())
