#!/usr/bin/env python3
"""The handler of one function, `greet`, for the tests that start a packaged worker. It checks no signature."""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

MANIFEST = {"protocol": 2, "sdk": "test", "streaming": False, "functions": [{"name": "greet", "keyed": False}]}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        line = self.rfile.read(int(self.headers["Content-Length"])).splitlines()[0]
        # A signed line begins with its MAC.
        [message] = json.loads(line[line.index(b"[") :])
        reply: object = {"manifest": MANIFEST}
        if "start" in message:
            reply = {"end": {"done": f"hello {message['start']['input']}"}}
        self.send_response(200)
        self.send_header("Content-Type", self.headers["Content-Type"])
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode() + b"\n")


if __name__ == "__main__":
    with ThreadingHTTPServer((sys.argv[1], 0), Handler) as server:
        print(f"http://{sys.argv[1]}:{server.server_port}", flush=True)
        server.serve_forever()
