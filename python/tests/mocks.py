"""Scripted servers and forward proxies on loopback."""

import select
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.client import parse_headers
from io import BufferedIOBase


def response(status: int, *headers: str, body: str = "<html>") -> bytes:
    return "\r\n".join([f"HTTP/1.1 {status} -", *headers, f"Content-Length: {len(body)}", "", body]).encode()


APPENDED = response(200, body='{"number": "1.7", "tail": "1.8"}')


@contextmanager
def serve(handle: Callable[[socket.socket], None], tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Calls `handle` in a thread for each connection. Yields the server's host and port."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), tls.wrap_socket(self.request, server_side=True) if tls else self.request as peer:
                handle(peer)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def read_request(file: BufferedIOBase) -> str:
    """The next request, with LF as its line ending."""
    line = file.readline().decode().strip()
    if not line:
        raise ConnectionError
    headers = parse_headers(file)
    return f"{line}\n{headers}{file.read(int(headers.get('Content-Length', 0))).decode()}"


class Script:
    """Sends the responses in turn and then repeats the last one. An empty one leaves its request unanswered."""

    def __init__(self, *responses: bytes, keeps_alive: bool = True) -> None:
        self.requests: list[str] = []
        self.connections = 0
        self.received = threading.Event()
        self.closed = threading.Event()
        self._responses = responses
        self._keeps_alive = keeps_alive

    def __call__(self, peer: socket.socket) -> None:
        self.connections += 1
        with peer, peer.makefile("rb") as file:
            while True:
                self.requests.append(read_request(file))
                peer.sendall(self._responses[: len(self.requests)][-1])
                self.received.set()
                if not self._keeps_alive:
                    break
        self.closed.set()


class Tunnel:
    """A CONNECT or SOCKS 5 proxy that records what it is asked, and always connects to `target`."""

    def __init__(self, target: str) -> None:
        self.asked = b""
        self._port = int(target.rpartition(":")[2])

    def __call__(self, peer: socket.socket) -> None:
        self.asked = peer.recv(4096)
        if self.asked.startswith(b"CONNECT"):
            peer.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        else:
            for reply in b"\5\2", b"\1\0":
                peer.sendall(reply)
                self.asked += peer.recv(4096)
            peer.sendall(b"\5\0\0\1" + bytes(6))
        with socket.create_connection(("127.0.0.1", self._port)) as target:
            while True:
                source = select.select([peer, target], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                (target if source is peer else peer).sendall(data)
