"""The servers that an application mounts in, and the clients, with a real worker."""

import asyncio
import base64
import contextlib
import http.server
import json
import os
import queue
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, MutableMapping
from pathlib import Path
from typing import Any

import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.routing import Mount, Route

import shop
from flexlog_functions import App, AsyncClient, Cancelled, Client, Failed, Function, Refused, Stuck, Unavailable
from processes import SIGNING_KEY, TIMEOUT, deploy, free_address, operate, worker
from shop import Receipt
from systems import eventually

Event = Callable[[dict[str, str], bytes], dict[str, Any]]

# They share one worker.
pytestmark = pytest.mark.xdist_group("mounts")


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with worker(tmp_path_factory.mktemp("worker")) as address:
        yield address


@pytest.fixture(scope="module")
def starlette() -> Iterator[str]:
    shop.app._keys = [SIGNING_KEY.encode()]
    # The second is what FastAPI's `@site.middleware("http")` adds.
    middleware = [Middleware(GZipMiddleware), Middleware(BaseHTTPMiddleware, lambda request, forward: forward(request))]
    routes = [
        Route("/route", shop.app, methods=["POST"]),
        Mount("/mount", shop.app),
        Route("/middleware", shop.app, methods=["POST"], middleware=middleware),
    ]
    site = Starlette(routes=routes)
    server = uvicorn.Server(uvicorn.Config(site, log_level="warning", ws="none", timeout_graceful_shutdown=1))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=[[listener]])
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread.start()
        yield url
        server.should_exit = True
        thread.join()


@pytest.fixture
def client(address: str, starlette: str) -> Client:
    deploy(address, f"{starlette}/route")
    return Client(f"http://{address}", timeout=TIMEOUT)


@pytest.mark.parametrize("path", ["/route", "/mount/", "/middleware"])
def test_starlette_streams_a_route_a_mount_and_through_middleware(address: str, starlette: str, path: str) -> None:
    deploy(address, starlette + path)
    assert Client(f"http://{address}").call(shop.take.key(f"é{path}?"), 3) == Receipt(f"É{path.upper()}?", 7, 1)


def test_a_request_of_known_length_is_read_before_the_response_begins_as_nginx_needs() -> None:
    parts, sent = [b'[{"descr', b'ibe":{}}]\n'], []

    async def receive() -> dict[str, Any]:
        if not parts:
            await asyncio.Future()
        return {"type": "http.request", "body": parts.pop(0), "more_body": bool(parts)}

    async def send(message: MutableMapping[str, Any]) -> None:
        assert not parts
        sent.append(message.get("body", b""))

    headers = [(b"content-type", b"application/vnd.flexlog.functions.v2"), (b"content-length", b"18")]
    asyncio.run(App(allow_unsigned=True)({"type": "http", "method": "POST", "headers": headers}, receive, send))
    assert b"manifest" in b"".join(sent)


def test_the_client_calls_once_and_raises_each_error(client: Client) -> None:
    take = shop.take.key("tea")
    assert [client.call(take, 4, idempotency_key="é 1").left for _ in range(2)] == [6, 6]
    assert client.result(client.send(take, 1, after=0.1), Receipt).left == 5
    with pytest.raises(Failed, match=r"^sold out$"):
        client.call(take, 6)
    with pytest.raises(Refused, match="absent") as refusal:
        client.call(Function("absent"), None)
    assert refusal.value.status == 404
    call = client.send(shop.wait, None)
    client.resolve(f"{call}-0", 0)
    with pytest.raises(Stuck, match="ZeroDivisionError"):
        client.result(call)
    trace = "0af7651916cd43dd8448eb211c80319c"
    assert f"00-{trace}-" in str(client.call(shop.trace, None, traceparent=f"00-{trace}-b7ad6b7169203331-01"))


def test_both_clients_settle_promises_and_cancel(client: Client, address: str) -> None:
    calls = [client.send(shop.wait, None) for _ in range(2)]
    client.reject(f"{calls[0]}-0", "no")
    client.cancel(calls[1])

    async def use(client: AsyncClient) -> None:
        assert (await client.call(shop.take.key("milk"), 1)).left == 9
        calls.extend([await client.send(shop.wait, None) for _ in range(3)])
        await client.reject(f"{calls[2]}-0", "no")
        await client.cancel(calls[3])
        with pytest.raises(Unavailable, match="Timeout"):
            await AsyncClient(f"http://{address}", timeout=0.05).result(calls[4])
        await client.resolve(f"{calls[4]}-0", 5)
        assert await client.result(calls[4], int) == 2

    asyncio.run(use(AsyncClient(f"http://{address}", timeout=TIMEOUT)))
    for call, error in zip(calls, [Failed, Cancelled] * 2, strict=False):
        with pytest.raises(error):
            client.result(call)


def test_both_clients_send_each_message_once(client: Client, address: str) -> None:
    room = shop.chat.key("room")
    call = client.send(room, None)
    for text in "a", "a", "é":
        assert client.send_message(call, "say", text, idempotency_key=text) == call
    with pytest.raises(Refused) as refusal:
        client.send_message(call, "say", "b", idempotency_key="a")
    assert refusal.value.status == 409
    for text in "c", "c", "bye":
        assert asyncio.run(AsyncClient(f"http://{address}", timeout=TIMEOUT).send_message(room, "say", text)) == call
    assert client.result(call, list[str]) == ["a", "é", "c", "c"]


def test_the_worker_applies_a_limit_and_feeds_a_consumer(client: Client, address: str) -> None:
    for call in [client.send(shop.restock, {"shelf": "top"}) for _ in range(3)]:
        client.result(call)
    operate(address, "consumer", "set", "receive", "--color", "deliveries", "--function", "receive")
    assert client.call(shop.take.key("top"), 0).left == 3
    received = eventually(lambda: found if len(found := client.call(shop.received, None)) == 3 else None)
    assert received == {f"received {count} ['top']": 2 for count in (1, 2, 3)}


def test_sigterm_ends_a_busy_stream_and_repeats_no_effect(address: str, tmp_path: Path) -> None:
    client = Client(f"http://{address}", timeout=TIMEOUT)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "uvicorn", "shop:app", "--fd", str(listener.fileno()), "--no-access-log"]
        variables = os.environ | {"FLEXLOG_SIGNING_KEY": SIGNING_KEY}

        @contextlib.contextmanager
        def handler() -> Iterator[subprocess.Popen[bytes]]:
            folder = Path(__file__).parent
            with subprocess.Popen(command, cwd=folder, env=variables, pass_fds=[listener.fileno()]) as process:
                try:
                    yield process
                finally:
                    process.kill()

        log = tmp_path / "effects"
        with handler() as old:
            deploy(address, f"http://127.0.0.1:{listener.getsockname()[1]}")
            call = client.send(shop.work_through_sigterm, str(log))
            old.wait(TIMEOUT)
        with handler() as new:
            assert client.result(call) is None
    assert log.read_text().splitlines() == [f"{old.pid} 0", f"{old.pid} 1", f"{new.pid} 2"]


class Quiet(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, format: str, *args: Any) -> None: ...

    def body(self) -> bytes:
        if "Content-Length" in self.headers:
            return self.rfile.read(int(self.headers["Content-Length"]))
        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size + 2)[:-2])
        self.rfile.readline()
        return b"".join(chunks)

    def reply(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def handle(self) -> None:
        self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # The worker gives up its test of streaming in the middle of a body.
        with contextlib.suppress(ConnectionError, ValueError):
            super().handle()


@contextlib.contextmanager
def listening(handler: type[Quiet]) -> Iterator[str]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_the_client_sends_its_token_and_tells_a_proxy_from_a_worker() -> None:
    seen = []

    class Proxy(Quiet):
        def do_POST(self) -> None:
            seen.append((self.path, self.headers["Authorization"], self.body()))
            self.reply(502, {}, b"<h1>Bad Gateway</h1>")

    with listening(Proxy) as proxy, pytest.raises(Unavailable, match="answered 502"):
        Client(f"http://{proxy}/prefix/", token="secret\n").send(shop.take.key("a/b"), 1, after=1.5)
    assert seen == [("/prefix/stock.take/a%2Fb?wait=no&after=2s", "Bearer secret", b"1")]
    nowhere = Client(f"http://{free_address()}")
    with pytest.raises(Unavailable, match="same idempotency key"):
        nowhere.call(shop.wait, None)
    with pytest.raises(ValueError, match="control characters"):
        nowhere.call(shop.wait, None, idempotency_key="a\r\nb: c")


def function_url(headers: dict[str, str], body: bytes) -> dict[str, Any]:
    return {
        "version": "2.0",
        "requestContext": {"http": {"method": "POST", "path": "/"}},
        "headers": {name.lower(): value for name, value in headers.items()},
        "body": base64.b64encode(body).decode(),
        "isBase64Encoded": True,
    }


def api_gateway(headers: dict[str, str], body: bytes) -> dict[str, Any]:
    titled = {name.title(): value for name, value in headers.items()}
    return {"httpMethod": "POST", "path": "/", "headers": titled, "body": body.decode(), "isBase64Encoded": False}


@contextlib.contextmanager
def aws_lambda(make_event: Event) -> Iterator[str]:
    """The URL of `shop.handler` under AWS's runtime client. One server is both the gateway and the runtime API."""
    events: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
    responses: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
    one_at_a_time = threading.Lock()

    class Aws(Quiet):
        def do_GET(self) -> None:
            assert self.path == "/2018-06-01/runtime/invocation/next"
            headers = {"Lambda-Runtime-Aws-Request-Id": "1", "Lambda-Runtime-Deadline-Ms": str(2**42)}
            self.reply(200, headers | {"Content-Type": "application/json"}, json.dumps(events.get()).encode())

        def do_POST(self) -> None:
            body = self.body()
            if self.path.startswith("/2018-06-01/runtime/"):
                responses.put(json.loads(body))
                self.reply(202, {}, b"")
                return
            with one_at_a_time:
                events.put(make_event(dict(self.headers), body))
                response = responses.get(timeout=TIMEOUT)
            self.reply(response["statusCode"], response["headers"], response["body"].encode())

    with listening(Aws) as aws:
        variables = os.environ | {"AWS_LAMBDA_RUNTIME_API": aws, "FLEXLOG_SIGNING_KEY": SIGNING_KEY, "no_proxy": "*"}
        command = [sys.executable, "-m", "awslambdaric", "shop.handler"]
        with subprocess.Popen(command, cwd=Path(__file__).parent, env=variables) as runtime:
            try:
                yield f"http://{aws}/"
            finally:
                runtime.kill()


@pytest.mark.parametrize("make_event", [function_url, api_gateway])
def test_lambda_runs_calls_on_one_event_loop(address: str, make_event: Event) -> None:
    client = Client(f"http://{address}", timeout=TIMEOUT)
    key = f"é {make_event.__name__}"
    with aws_lambda(make_event) as url:
        deploy(address, url, is_streaming=False)
        assert [client.call(shop.take.key(key), 2) for _ in range(2)] == [Receipt(key.upper(), n, 1) for n in (8, 6)]


def test_lambda_refuses_what_is_no_request_of_a_worker() -> None:
    assert shop.handler(function_url({}, b""))["statusCode"] == 415
    with pytest.raises(ValueError, match="through a Function URL"):
        shop.handler({"Records": []})
