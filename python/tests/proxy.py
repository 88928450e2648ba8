"""A proxy between a client and a node that loses answers."""

import socket
import socketserver
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from nodes import Node


@dataclass
class Fault:
    """The node's bytes are passed on up to `marker`, then come those of `instead`, and the connection is closed."""

    marker: bytes = b"HTTP/1.1"
    instead: bytes = b""


class Proxy(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, node: Node) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.node = node
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.faults: deque[Fault] = deque()
        """Each is used up by the first answer that has its marker."""
        self.known: set[socket.socket] = set()
        """As at a NAT gateway, a connection that is removed from here breaks when its client next sends."""
        self._relayed = b""
        self._has_relayed = threading.Condition()

    def record(self, data: bytes) -> None:
        with self._has_relayed:
            self._relayed += data
            self._has_relayed.notify_all()

    def await_relayed(self, marker: bytes) -> None:
        """Waits until these bytes of the node have been sent to a client."""
        with self._has_relayed:
            assert self._has_relayed.wait_for(lambda: marker in self._relayed, 60), self._relayed


class _Handler(socketserver.BaseRequestHandler):
    server: Proxy

    def handle(self) -> None:
        host, port = self.server.node.http.split(":")
        with suppress(OSError), socket.create_connection((host, int(port))) as node:
            threading.Thread(target=self._forward, args=[node], daemon=True).start()
            while data := node.recv(1 << 20):
                faults = self.server.faults
                if faults and faults[0].marker in data:
                    fault = faults.popleft()
                    self.request.sendall(data.partition(fault.marker)[0] + fault.instead)
                    return
                self.request.sendall(data)
                self.server.record(data)

    def _forward(self, node: socket.socket) -> None:
        self.server.known.add(node)
        with suppress(OSError):
            while (data := self.request.recv(1 << 16)) and node in self.server.known:
                node.sendall(data)
        with suppress(OSError):
            node.shutdown(socket.SHUT_RDWR)


@contextmanager
def proxy_to(node: Node) -> Iterator[Proxy]:
    with Proxy(node) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
