"""A client that openapi-python-client generates from the description that a node serves."""

import subprocess
import sys
from importlib import import_module
from io import BytesIO
from pathlib import Path
from typing import Any

import httpx
import pytest

from nodes import up


def test_a_generated_client_appends_and_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with up(tmp_path) as node:
        (tmp_path / "api.json").write_bytes(httpx.get(f"{node.url}/v1/openapi.json", trust_env=False).content)
        (tmp_path / "config.json").write_text('{"post_hooks": []}')
        options = ["--path=api.json", "--config=config.json", "--meta=none", "--output-path=generated"]
        subprocess.run([sys.executable, "-m", "openapi_python_client", "generate", *options], cwd=tmp_path, check=True)
        monkeypatch.syspath_prepend(tmp_path)
        models = import_module("generated.models")
        file = import_module("generated.types").File
        with import_module("generated").Client(node.url, httpx_args={"trust_env": False}) as client:

            def call(operation: str, *path: str, **arguments: object) -> Any:
                module = import_module(f"generated.api.default.{operation}")
                return module.sync("shop/orders", *path, client=client, **arguments)

            assert call("follow", from_="1.0").code == "no_such_color"
            assert call("append", body=file(BytesIO(b"\0\xff")), tag=["a", "b"]).number == "1.0"
            assert call("append_lines", body=file(BytesIO(b"one\ntwo\n")), split=True).count == 2
            assert call("append_batch", body=models.Batch([models.NewRecord("three")])).first == "1.3"
            assert call("read_record", "1.0").payload.read() == b"\0\xff"
            assert [record.data for record in call("read_records", last=3).records] == ["one", "two", "three"]
