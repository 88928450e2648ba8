"""The worker's side of the handler protocol, written from the specification and without the SDK's code."""

import hashlib
import hmac
import json
import time
from typing import Any

Message = dict[str, Any]

CONTENT_TYPE = "application/vnd.flexlog.functions.v2"
CALL = "4f" * 16
NOW = 1_700_000_000_000


class Signer:
    def __init__(self, key: str, skew: int = 0) -> None:
        self._key = key.encode()
        seconds = int(time.time()) + skew
        self._mac = self._sign(f"v2.{seconds}.nonce")
        self.headers = {"Content-Type": CONTENT_TYPE, "FlexLog-Signature": f"t={seconds},n=nonce,v2={self._mac}"}

    def _sign(self, text: str) -> str:
        return hmac.new(self._key, text.encode(), hashlib.sha256).hexdigest()

    def line(self, *messages: Message) -> bytes:
        text = json.dumps(messages, ensure_ascii=False)
        self._mac = self._sign(self._mac + text)
        return f"{self._mac} {text}\n".encode()


def start(function: str, input: Any = None, **more: Any) -> Message:
    fields = {"function": function, "version": 1, "id": CALL, "key": None, "input": input, "now": NOW, "revision": 2}
    return {"start": fields | more}


def answer(op: int, done: Any = None, **more: Any) -> Message:
    return {"answer": {"op": op, "done": done, "now": NOW} | more}


def attempt(op: int, name: str, number: int = 1) -> Message:
    return {"attempt": {"op": op, "name": name, "number": number, "once": "key"}}
