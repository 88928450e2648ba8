"""Starts third-party servers on loopback."""

import os
import re
import shutil
import signal
import socket
from pathlib import Path

from .expect import need
from .sandbox import Sandbox


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def etcd_member(port: int) -> list[str]:
    """The port for peers follows the one for clients."""
    peer = f"http://127.0.0.1:{port + 1}"
    return [
        "--data-dir",
        "etcd",
        "--name",
        "one",
        "--initial-cluster",
        f"one={peer}",
        "--initial-advertise-peer-urls",
        peer,
    ]


def start_etcd(sandbox: Sandbox, port: int) -> None:
    """Starts a server on the sandbox's folder `etcd`."""
    client, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port + 1}"
    urls = "--listen-client-urls", client, "--advertise-client-urls", client, "--listen-peer-urls", peer
    sandbox.start(need("etcd"), *urls, *etcd_member(port)).wait_for(r"(ready to serve client requests)")


def restore_etcd(sandbox: Sandbox, snapshot: str, port: int) -> None:
    sandbox.run(shutil.which("etcdutl") or need("etcdctl"), "snapshot", "restore", snapshot, *etcd_member(port))
    start_etcd(sandbox, port)


def restore_postgres(sandbox: Sandbox, dump: str) -> str:
    """Returns the database's URL."""
    versions = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    tools = Path(need("initdb", *versions)).resolve().parent
    folder = sandbox.dir / "postgres"
    folder.mkdir()
    # Postgres refuses to run as root.
    user = "nobody" if os.geteuid() == 0 else None
    if user:
        sandbox.dir.chmod(0o711)
        shutil.chown(folder, user)
    options = "-U", "released", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"
    sandbox.run(tools / "initdb", "-D", folder, *options, user=user)
    port = free_port()
    server = sandbox.start(tools / "postgres", "-D", folder, "-h", "127.0.0.1", "-p", port, "-k", "", user=user)
    # Its children have process groups of their own, so it must end them itself.
    server.kill_signal = signal.SIGQUIT
    server.wait_for(r"(ready to accept connections)")
    url = f"postgresql://released@127.0.0.1:{port}/postgres"
    # An older psql lacks these two commands.
    sql = re.sub(r"^\\(un)?restrict .*", "", (sandbox.dir / dump).read_text(), flags=re.M)
    sandbox.run(tools / "psql", "--no-psqlrc", "--set", "ON_ERROR_STOP=1", url, stdin=sql)
    return url


def restore_valkey(sandbox: Sandbox) -> str:
    """Starts a server on the sandbox's `appendonlydir`, and returns its URL."""
    program = shutil.which("valkey-server") or need("redis-server")
    port = free_port()
    storage = "--dir", sandbox.dir, "--appendonly", "yes", "--appendfsync", "always"
    sandbox.start(program, "--bind", "127.0.0.1", "--port", port, *storage).wait_for(r"(Ready to accept connections)")
    return f"redis://127.0.0.1:{port}"
