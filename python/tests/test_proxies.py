"""The answers of reverse proxies, HTTP framing, and forward proxies from the environment."""

import asyncio
import os
import socket
import ssl
import time
from contextlib import closing
from email.utils import formatdate
from pathlib import Path
from typing import Any

import pytest

import flexlog
from flexlog import Client, SeqNum
from mocks import APPENDED, Script, Tunnel, response, serve
from nodes import Node, command

NUMBER = SeqNum(1, 7)
PATH = "/v1/colors/a/records"
CREDENTIALS, BASIC = "ann:se%40cret", "Basic YW5uOnNlQGNyZXQ="
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.fixture(autouse=True)
def loopback_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every name resolves to loopback, and the machine's own proxies are ignored."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *more, **options: resolve("127.0.0.1", *more, **options))
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


def append(url: str, **options: Any) -> SeqNum:
    with Client(url, **options) as client:
        return client.color("a").append("tea", if_tail=NUMBER)


@pytest.mark.parametrize("body", ["<html>", '{"code": 7, "message": "no"}', "[]"])
@pytest.mark.parametrize(
    ("status", "kind", "advice"),
    [
        (401, flexlog.Unauthenticated, "USER:PASSWORD"),
        (403, flexlog.Denied, "access rules"),
        (404, flexlog.Error, "path prefix"),
        (413, flexlog.InvalidRequest, "client_max_body_size"),
        *[(status, flexlog.OutcomeUnknown, "may have been appended") for status in (502, 503, 504)],
    ],
)
def test_a_refusal_is_explained(status: int, kind: type[Exception], advice: str, body: str) -> None:
    with serve(script := Script(response(status, body=body))) as address, pytest.raises(kind, match=advice) as raised:
        append(f"http://{CREDENTIALS}@{address}/log/")
    [request] = script.requests
    assert request.startswith(f"POST /log{PATH}?")
    assert f"\nAuthorization: {BASIC}\n" in request
    assert "cret" not in repr(raised.value)


def test_a_refusal_is_read_although_the_body_was_not() -> None:
    def refuse(peer: socket.socket) -> None:
        peer.recv(100)
        peer.sendall(response(413))

    with serve(refuse) as address, Client(address) as client, pytest.raises(flexlog.InvalidRequest):
        client.color("a").append(bytes(20 << 20))


@pytest.mark.parametrize("status", [408, 429, 502, 503, 504])
def test_a_temporary_refusal_is_retried_where_that_is_safe(status: int) -> None:
    with serve(script := Script(response(status, "Retry-After: soon"), APPENDED)) as address:
        assert append(address, idempotent=status >= 500) == NUMBER
    assert script.requests == script.requests[:1] * 2


def test_retry_after_is_obeyed() -> None:
    with serve(Script(response(429, "Retry-After: 1"), APPENDED)) as address:
        start = time.monotonic()
        assert append(address) == NUMBER
        assert time.monotonic() - start >= 1
    later = response(429, f"Retry-After: {formatdate(time.time() + 600, usegmt=True)}")
    with serve(Script(later, APPENDED)) as address, pytest.raises(flexlog.OverLimit) as raised:
        append(address)
    assert 500 < raised.value.problem["retry_after"] <= 600


@pytest.mark.parametrize("status", [301, 307, 308])
def test_a_redirect_keeps_method_conditions_token_and_body(status: int) -> None:
    with serve(script := Script(response(status, f"Location: /new{PATH}"), APPENDED)) as address:
        assert append(address, token="secret") == NUMBER
    assert script.requests[1] == script.requests[0].replace("/v1", "/new/v1")


@pytest.mark.parametrize(("status", "location", "requests"), [(307, "/login", 1), (303, PATH, 1), (307, PATH, 6)])
def test_other_redirects_are_reported(status: int, location: str, requests: int) -> None:
    script = Script(response(status, f"Location: {location}"))
    with serve(script) as address, pytest.raises(flexlog.Error, match=f"redirects to {location}"):
        append(address)
    assert len(script.requests) == requests


def test_credentials_do_not_follow_a_redirect_to_another_origin() -> None:
    other = Script(APPENDED)
    with serve(other) as target, serve(Script(response(307, f"Location: http://{target}{PATH}"))) as address:
        for url, token in (address, "secret"), (f"{CREDENTIALS}@{address}", None):
            with pytest.raises(flexlog.Error, match=target):
                append(url, token=token)
        assert not other.requests
        assert append(address) == NUMBER


@pytest.mark.parametrize("receive_bytes", [1, 1000])
@pytest.mark.parametrize(
    ("answer", "connections"),
    [
        (b"HTTP/1.1 103 Early Hints\r\n\r\n" + APPENDED, 1),
        (CHUNKED + b'A;x=y\r\n{"number":\r\n6\r\n"1.7"}\r\n0\r\nTrailer: z\r\n\r\n', 1),
        (response(200, "CONNECTION: Close", body='{"number":"1.7"}'), 2),
        (APPENDED + response(200, body='{"number":"9.9"}'), 2),
        (b'HTTP/1.0 200 OK\r\n\r\n{"number":"1.7"}', 2),
    ],
    ids=["interim", "chunked", "close", "surplus", "unframed"],
)
def test_framing(answer: bytes, connections: int, receive_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flexlog._io.RECEIVE_BYTES", receive_bytes)
    script = Script(answer, keeps_alive=answer.startswith(b"HTTP/1.1"))
    with serve(script) as address, Client(address) as client:
        assert [client.color("a").append("tea") for _ in range(2)] == [NUMBER] * 2
    assert script.connections == connections


@pytest.mark.parametrize(
    "answer",
    [
        APPENDED[:-1],
        response(200, "Content-Length: 1"),
        response(200, "Long: " + "x" * 300_000),
        CHUNKED + b"-1\r\n",
        CHUNKED + b"1\r\n{}\r\n0\r\n\r\n",
        CHUNKED + b'10\r\n{"number":"1.7"}\r\n',
        b"HTTP/1.1 OK\r\n\r\n",
    ],
    ids=range(7),
)
def test_a_malformed_response_acknowledges_nothing(answer: bytes) -> None:
    with serve(Script(answer, keeps_alive=False)) as address, pytest.raises(flexlog.OutcomeUnknown):
        append(address)


def test_a_web_page_is_not_followed() -> None:
    page = Script(response(200, "Content-Type: text/html"))
    with serve(page) as address, Client(address) as client, pytest.raises(flexlog.Error, match="not as FlexLog"):
        next(client.color("a").follow())


def test_a_trim_below_the_progress_of_a_quiet_tag_is_no_loss() -> None:
    trimmed = 'event: trimmed\ndata: {"trimmed": "%s"}\n\n'
    script = Script(response(200, body="id: 1.9\n\n"), response(200, body=trimmed % "1.9" + trimmed % "1.10"))
    with (
        serve(script) as address,
        Client(address) as client,
        closing(client.color("a").follow("1.0", tag="quiet")) as records,
        pytest.raises(flexlog.Trimmed, match=r"up to 1\.10 "),
    ):
        next(records)
    assert "Last-Event-ID: 1.9\n" in script.requests[1]


@pytest.mark.parametrize("size", [1, 1 << 20])
def test_the_other_port_of_a_node_is_reported_or_skipped(node: Node, log: flexlog.Log, size: int) -> None:
    with Client(node.address, retry_for=3600) as client, pytest.raises(flexlog.Unavailable, match="not speak HTTP"):
        client.color(log.name).append(bytes(size))
    with Client([node.address, node.url]) as client:
        client.color(log.name).append("once")
    assert log.stats().count == 1


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_direct"),
    [
        ("log.test", "", False),
        ("log.test", "og.test,.log.test,log.test:1,https://log.test", False),
        *[("log.test", entry, True) for entry in ("*", "other, LOG.test", ".test", "test", "http://log.test")],
        ("localhost", "", True),
        ("127.0.0.1", "", True),
    ],
)
def test_http_proxy_and_no_proxy(host: str, no_proxy: str, is_direct: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with serve(direct := Script(APPENDED)) as address, serve(proxy := Script(APPENDED)) as proxy_address:
        monkeypatch.setenv("HTTP_PROXY", f"{CREDENTIALS}@{proxy_address}")
        monkeypatch.setenv("NO_PROXY", no_proxy)
        url = f"http://{address.replace('127.0.0.1', host)}"
        assert append(url) == NUMBER
    [request] = (direct if is_direct else proxy).requests
    assert request.startswith(f"POST {'' if is_direct else url}{PATH}")
    assert (f"Proxy-Authorization: {BASIC}" in request) != is_direct


@pytest.mark.parametrize("scheme", ["http", "https", "socks5"])
def test_https_through_a_tunnel(scheme: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def append_large() -> SeqNum:
        async with flexlog.AsyncClient("https://log.test", tls=ssl.create_default_context()) as client:
            await client.color("a").tail()
            return await client.color("a").append("x" * (8 << 20))

    command("cert", "init", "--dir", tmp_path)
    command("cert", "issue", "web", "--dir", tmp_path, "--host", "log.test", "--host", "127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "web.pem", tmp_path / "web.key")
    script = Script(APPENDED)
    with serve(script, tls) as target, serve(tunnel := Tunnel(target), tls if scheme == "https" else None) as proxy:
        monkeypatch.setenv("ALL_PROXY", f"{scheme}://{CREDENTIALS}@{proxy}")
        with pytest.raises(flexlog.Error, match="mismatch"):
            append("https://other.test")
        assert append("https://log.test") == asyncio.run(append_large()) == NUMBER
    if scheme == "socks5":
        assert tunnel.asked == b"\5\1\2\1\3ann\7se@cret\5\1\0\3\x08log.test\1\xbb"
    else:
        assert tunnel.asked.startswith(b"CONNECT log.test:443 ")
        assert BASIC.encode() in tunnel.asked
    assert BASIC not in script.requests[0]
    assert script.connections == 2
