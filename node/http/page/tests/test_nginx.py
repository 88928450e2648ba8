"""The recipe of docs/operate/proxy.md, with real nginx, the Python client and Chromium."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from chromium import browser
from playwright.sync_api import Browser, expect

from flexlog import Client, InvalidRequest
from nodes import Node, free_address, up

__all__ = ["browser"]

MANUAL = Path(__file__).parents[4] / "docs/operate/proxy.md"
NO_PASSWORDS = {"auth_basic FlexLog": "auth_basic off"}
FOLLOW = """url => {
    window.seen = [];
    new EventSource(url).onmessage = (event) => seen.push(JSON.parse(event.data).data);
}"""

expect.set_options(timeout=60_000)


@contextmanager
def nginx(folder: Path, node: Node, changes: dict[str, str]) -> Iterator[str]:
    """Runs the recipe with these replacements, and yields the URL of its prefix."""
    program = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
    assert program, "nginx is not installed: apt-get install nginx-light"
    recipe = MANUAL.read_text().split("```nginx")[1].split("```")[0]
    address = free_address()
    local = {"127.0.0.1:8080": address, "127.0.0.1:8480": node.http, "/etc/nginx": str(folder)}
    for old, new in (local | changes).items():
        assert old in recipe
        recipe = recipe.replace(old, new)
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    main = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
    (folder / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths} {recipe} }}")
    (folder / "flexlog.htpasswd").write_text("ann:{PLAIN}secret\n")
    with subprocess.Popen([program, "-p", folder, "-c", "nginx.conf"]) as process:
        try:
            # nginx writes this file once it listens.
            while not (folder / "nginx.pid").exists():
                assert process.poll() is None, "nginx did not start"
            yield f"http://{address}/flexlog"
        finally:
            process.kill()


def with_password(url: str) -> str:
    return url.replace("://", "://ann:secret@")


@pytest.mark.parametrize("decodes", [False, True])
def test_names_with_slashes_pass_a_prefix_and_a_password(tmp_path: Path, decodes: bool) -> None:
    changes = {"flexlog$flexlog_uri": "flexlog/"} if decodes else {}
    names = ["shop/orders", "a/b ?#%ü/c"] + ([] if decodes else ["shop/tail", "a//../b"])
    with up(tmp_path) as node, nginx(tmp_path, node, changes) as url, Client(with_password(url)) as client:
        assert httpx.get(f"{url}/v1/colors", trust_env=False).status_code == 401
        for name in names:
            log = client.color(name)
            log.append_batch(["x" * 1_000_000] * 2)
            log.append(name, tags=["a/b"])
            assert [record.text for record in log.records(tag="a/b")] == [name]
            assert log.info().name == name


def test_the_refusals_of_the_proxy_have_the_format_of_the_api(tmp_path: Path) -> None:
    changes = NO_PASSWORDS | {"size 32m": "size 1k", "rate=1000r/s": "rate=1r/m", "burst=1000": "burst=1"}
    with up(tmp_path) as node, nginx(tmp_path, node, changes) as url, Client(url) as client:
        with pytest.raises(InvalidRequest, match="limit of the proxy"):
            client.color("a").append("x" * 2000)
        with httpx.Client(base_url=f"{url}/v1/colors/a", trust_env=False) as http:
            *_, refused = (http.post("/records") for _ in range(3))
            assert (refused.status_code, refused.headers["Retry-After"]) == (429, "1")
            assert refused.json()["code"] == "over_limit"
            stream = http.get("/follow", headers={"Accept": "text/event-stream"})
            assert (stream.status_code, stream.text) == (200, "retry: 1000\n\n")


def test_the_page_works_below_the_prefix(browser: Browser, tmp_path: Path) -> None:
    with (
        up(tmp_path) as node,
        nginx(tmp_path, node, {}) as url,
        Client(node.url) as client,
        browser.new_page(http_credentials={"username": "ann", "password": "secret"}) as page,
    ):
        client.color("shop/orders").append("old")
        page.goto(f"{url}#/colors?name=shop%2Forders")
        expect(page.locator(".preview")).to_have_text(["old"])
        client.color("shop/orders").append("new")
        expect(page.locator(".preview")).to_have_text(["new", "old"])


def test_an_event_source_of_another_origin_outlasts_a_restart(browser: Browser, tmp_path: Path) -> None:
    app = free_address()
    changes = NO_PASSWORDS | {"upstream flexlog": f"server {{ listen {app}; return 200 app; }} upstream flexlog"}
    with (
        up(tmp_path, "--http-origin", f"http://{app}") as node,
        nginx(tmp_path, node, changes) as url,
        browser.new_page() as page,
    ):
        node.enable_rights()
        token = node.token("app", "read,append", "shop/")
        color = f"{url}/v1/colors/shop%2Forders"

        def append(text: str) -> None:
            options = {"method": "POST", "body": text, "headers": {"Authorization": f"Bearer {token}"}}
            assert page.evaluate("async (args) => (await fetch(...args)).status", [f"{color}/records", options]) == 200

        page.goto(f"http://{app}")
        with page.expect_response(lambda response: "/follow" in response.url):
            page.evaluate(FOLLOW, f"{color}/follow?wait=true&access_token={token}")
        append("before")
        page.wait_for_function("seen.length > 0")
        # Only nginx can answer this reconnection.
        with page.expect_response(lambda response: "/follow" in response.url):
            node.kill()
        node.start()
        append("after")
        page.wait_for_function("seen.length > 1")
        assert page.evaluate("seen") == ["before", "after"]
