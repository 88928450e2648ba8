"""Runs the cache's npm package in Chromium."""

import json
import os
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from . import PROJECT, RELEASES
from .context import Context
from .expect import Broken, Json, Missing, need, same, until
from .sandbox import Sandbox

PAGE = RELEASES / "776c075/programs/page.html"
CONTENT_TYPES = {".html": "text/html", ".js": "text/javascript", ".wasm": "application/wasm"}
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--disable-quic",
    "--no-proxy-server",
    "--remote-debugging-port=0",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


def run_page(sandbox: Sandbox, package: Path, task: Json) -> Json:
    """Serves the page, the npm package and the task to a browser with an empty profile. Returns the page's report."""
    reports: list[Json] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            file = PAGE if self.path == "/" else package / self.path.replace("..", "").lstrip("/")
            body = json.dumps(task).encode() if self.path == "/task" else file.read_bytes() if file.is_file() else b""
            self.send_response(200 if body else 404)
            self.send_header("Content-Type", CONTENT_TYPES.get(file.suffix, "text/plain"))
            self.end_headers()
            self.wfile.write(body)

        def do_POST(self) -> None:
            reports.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            pass

    profile = tempfile.mkdtemp(dir=sandbox.dir)
    command = [need("chromium"), *FLAGS, f"--user-data-dir={profile}"]
    if os.geteuid() == 0:
        command.append("--no-sandbox")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        env = {"HOME": profile, "TMPDIR": profile}
        browser = sandbox.start(*command, f"http://127.0.0.1:{server.server_port}/", env=env)
        try:
            report = until("the page reports", lambda: reports)[0]
        finally:
            browser.kill()
            server.shutdown()
    if "error" in report:
        raise Broken(f"page.html: {report['error']}")
    return report


def send_indexeddb(context: Context, sandbox: Sandbox, site: str, token: str) -> bool:
    """Sends the writes in the fixture's `indexeddb.json` with the checkout's package. Returns whether that was done."""
    if context.only_stored:
        return False
    database = json.loads((sandbox.dir / "indexeddb.json").read_text())
    try:
        report = run_page(sandbox, PROJECT / "cache/web", {"site": site, "token": token, "database": database})
    except Missing as tool:
        context.skipped["IndexedDB"] = f"needs {tool}"
        return False
    same("a disk in IndexedDB", {"counter": 11}, report)
    return True
