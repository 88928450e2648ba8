"""The mock HTTP service that effects call. It tells calls apart by their idempotency keys."""

import contextlib
import json
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

RESOURCES: dict[str, object] = {
    "users/ann": {"userName": "ann", "joined": "2020-01-31T12:00:00Z"},
    "users/bob": {"userName": "bob", "joined": "2024-02-29T12:00:00Z"},
    "orders/1": {"orders": ["o1", "o2"], "next": "/orders/2"},
    "orders/2": {"orders": ["o3"], "next": None},
}


@dataclass
class Requests:
    """What the effects of one call have sent."""

    counts: Counter[str] = field(default_factory=Counter)
    keys: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))


OnPause = Callable[[str, str | None], bool]
"""Takes a call's id, and the id of its promise unless it pauses in an effect. Returns whether to answer the request."""


class Service:
    def __init__(self, on_pause: OnPause) -> None:
        self._on_pause = on_pause
        self._lock = threading.Lock()
        self.requests: defaultdict[str, Requests] = defaultdict(Requests)

    def respond(self, target: str, key: str, body: bytes) -> tuple[int, object] | None:
        """None leaves the request without a response, and uncounted."""
        call = key.rsplit("-", 2)[0]
        url = urlsplit(target)
        path, options = url.path.removeprefix("/"), dict(parse_qsl(url.query))
        if path == "send":
            path += "/" + json.loads(body)["to"]
        receipt = {"receipt": f"ok {path}"}
        if path == "pause":
            return (200, receipt) if self._on_pause(call, json.loads(body)) else None
        with self._lock:
            requests = self.requests[call]
            requests.keys[path].add(key)
        if "pause" in options and not self._on_pause(call, None):
            return None
        with self._lock:
            requests.counts[path] += 1
            if requests.counts[path] <= int(options.get("fail", 0)):
                return int(options.get("status", 503)), {"error": "refused"}
        return 200, RESOURCES.get(path, receipt)


@contextlib.contextmanager
def listening(service: Service) -> Iterator[str]:
    """The service's URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            with contextlib.suppress(ConnectionError):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                response = service.respond(self.path, self.headers["Idempotency-Key"], body)
                if response is None:
                    # Until the handler is killed.
                    self.rfile.read()
                    return
                content = json.dumps(response[1]).encode()
                self.send_response_only(response[0])
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(content)))
                self.send_header("Connection", "close")
                if response[0] == 429:
                    self.send_header("Retry-After", "0")
                self.end_headers()
                self.wfile.write(content)

        do_GET = do_POST

    class Server(ThreadingHTTPServer):
        request_queue_size = 256

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
