"""Tokens and TLS."""

from contextlib import closing
from pathlib import Path

import pytest

import flexlog
from flexlog import Client
from mocks import APPENDED, Script, serve
from nodes import command, up


def test_a_token_does_what_its_roles_allow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with up(tmp_path) as node:
        node.enable_rights()
        token = node.token("shop", "read,append", "shop/")
        node.token("shop", "read", "prices")
        with Client(node.url, token=node.token("office", "append", "prices")) as office:
            office.color("prices").append("lamp: 5")
        for wrong in None, "wrong":
            with Client(node.url, token=wrong) as client, pytest.raises(flexlog.Unauthenticated):
                client.color("shop/orders").append("lamp")

        (tmp_path / "token").write_bytes(f"\ufeff{token}\r\n".encode())
        monkeypatch.setenv("FLEXLOG_TOKEN_FILE", str(tmp_path / "token"))
        with Client(node.url) as client, closing(client.color("shop/orders").follow()) as records:
            orders = client.color("shop/orders")
            number = orders.append("lamp")
            for refused in (
                lambda: orders.trim(number),
                lambda: client.color("prices").append("lamp: 0"),
                lambda: client.append_atomic({"shop/orders": ["free lamp"], "prices": ["lamp: 0"]}),
            ):
                with pytest.raises(flexlog.Denied, match="flexlog role"):
                    refused()
            assert [record.text for record in orders.records()] == ["lamp"]
            assert next(records).number == number
            node.command("token", "revoke", "--principal", "shop")
            with pytest.raises(flexlog.Unauthenticated):
                next(records)


def test_https_is_trusted_by_its_ca_alone(tmp_path: Path) -> None:
    command("cert", "init", "--dir", tmp_path)
    command("cert", "issue", "web", "--dir", tmp_path)
    with up(tmp_path, "--http-cert", tmp_path / "web.pem") as node:
        url = f"https://{node.http}"
        with Client(url, tls=tmp_path / "ca.pem") as client:
            log = client.color("orders")
            number = log.append("tea")
            with closing(log.follow()) as records:
                assert next(records).number == number
        with Client(url) as client, pytest.raises(flexlog.Error, match="certificate of its CA") as untrusted:
            client.color("orders").append("never")
        assert not untrusted.value.retryable


def test_calls_and_followers_survive_a_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "token"
    with up(tmp_path) as node:
        node.enable_rights()
        old, new = (node.token("shop", "read,append", "orders") for _ in range(2))
        file.write_text(old)
        with monkeypatch.context() as patch:
            patch.setenv("FLEXLOG_TOKEN_FILE", "token")
            client = Client(node.url, retry_for=0)
        monkeypatch.chdir(tmp_path.parent)
        log = client.color("orders")
        with client, closing(log.follow()) as records:
            file.unlink()
            assert log.append("missing") == next(records).number
            file.touch()
            assert log.append("empty") == next(records).number
            file.write_text(new)
            node.command("token", "revoke", old)
            assert log.append("rotated") == next(records).number
            file.write_text("wrong")
            node.command("token", "revoke", new)
            with pytest.raises(flexlog.Unauthenticated):
                next(records)


@pytest.mark.parametrize("name", ["FLEXLOG_TOKEN", "FLEXLOG_TOKEN_FILE"])
def test_a_blank_token_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(name, " ")
    with pytest.raises(ValueError, match=f"{name} is blank"):
        Client("127.0.0.1:1")
    Client("127.0.0.1:1", token="").close()
    (tmp_path / "token").touch()
    monkeypatch.setenv("FLEXLOG_TOKEN_FILE", str(tmp_path / "token"))
    with pytest.raises(ValueError, match="token is empty"):
        Client("127.0.0.1:1")


def test_a_token_in_place_of_its_file_is_not_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLEXLOG_TOKEN_FILE", "flexlog_0123456789abcdef")
    with pytest.raises(FileNotFoundError, match="must name a file") as raised:
        Client("http://127.0.0.1:1")
    assert "0123" not in repr(raised.value) + str(raised.value)
    assert raised.value.__context__ is None


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32"])
def test_another_encoding_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    file = tmp_path / "token"
    monkeypatch.setenv("FLEXLOG_TOKEN_FILE", str(file))
    file.write_bytes("secret\r\n".encode(encoding))
    with pytest.raises(ValueError, match="token is neither UTF-8 nor UTF-16 with a byte order mark: save it as UTF-8"):
        Client("127.0.0.1:1")


@pytest.mark.parametrize(
    ("mark", "encoding"),
    [("", "utf-8"), ("", "cp1252"), ("\ufeff", "utf-8"), ("\ufeff", "utf-16-le"), ("\ufeff", "utf-16-be")],
)
def test_token_files_of_editors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str, mark: str) -> None:
    file = tmp_path / "token"
    monkeypatch.setenv("FLEXLOG_TOKEN_FILE", str(file))
    file.write_bytes(f"{mark}# café\r\n\r\n secret \r\n".encode(encoding))
    with serve(script := Script(APPENDED)) as address, Client(address) as client:
        client.color("a").tail()
    assert "Authorization: Bearer secret\n" in script.requests[0]
    file.write_bytes(f"{mark}one\r\ntwo".encode(encoding))
    with pytest.raises(ValueError, match="token has 2 lines"):
        Client(address)
