"""Each language's conformance program with a worker, and the interface that the cases use."""

import functools
import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from flexlog_functions import Client, Function, Refused, Unavailable
from processes import FORKING, TIMEOUT, Server, deploy, free_address, missing, program, serving, worker
from reports import Reports, receiving

T = TypeVar("T")
Step = dict[str, Any]

FUNCTIONS = Path(__file__).parents[1]
PYTHON: list[str | Path] = [*FORKING, FUNCTIONS / "python" / "conformance.py"]
NAMES = ["rust", "typescript-streaming", "typescript-requests", "python-streaming", "python-requests"]
RUN = Function[Any, Any]("run")


@dataclass
class System:
    worker: str
    """The worker's address."""
    code: Server
    """The process that runs the functions' code."""


@contextmanager
def start(name: str, folder: Path) -> Iterator[System]:
    language, _, mode = name.partition("-")
    if language == "rust":
        with serving(program("conformance"), "--listen", free_address(), "--data", folder) as (server, address):
            yield System(address, server)
    else:
        command = PYTHON if language == "python" else _typescript()
        with start_handler(command, folder, is_streaming=mode == "streaming") as system:
            yield system


def _typescript() -> list[str | Path]:
    if script := os.environ.get("FLEXLOG_TYPESCRIPT_CONFORMANCE"):
        return ["node", script]
    if not (FUNCTIONS / "typescript" / "dist").is_dir():
        missing("the TypeScript SDK is not built: run `npm ci && npm run build` in functions/typescript")
    return ["node", FUNCTIONS / "typescript" / "conformance.mjs"]


@contextmanager
def start_handler(command: list[str | Path], folder: Path, *, is_streaming: bool = True) -> Iterator[System]:
    options = ["--listen", free_address()] + ([] if is_streaming else ["--no-streaming"])
    with worker(folder) as address, serving(*command, *options) as (server, handler):
        deploy(address, f"http://{handler}", is_streaming=is_streaming)
        yield System(address, server)


def eventually(attempt: Callable[[], T | None]) -> T:
    """Polls until there is a value."""
    deadline = time.monotonic() + TIMEOUT
    while (value := attempt()) is None:
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.05)
    return value


class Driver:
    """Runs the programs of one case."""

    def __init__(self, system: System, reports: Reports, markers: Path | None) -> None:
        self.system = system
        self.reports = reports
        self.is_killing = markers is not None
        self.name = f"case-{uuid.uuid4().hex[:12]}"
        """A name for a table, key or color that no other case uses."""
        self._markers = markers
        self._client = Client(f"http://{system.worker}", timeout=TIMEOUT)

    def _request(self, request: Callable[[], T]) -> T:
        """Repeats the request while the worker is down, as the Rust one is whenever its code is killed."""

        def attempt() -> list[T] | None:
            try:
                return [request()]
            except Unavailable:
                return None

        return eventually(attempt)[0]

    def start(self, step: Step, *, may_kill: bool = True) -> str:
        kill = str(self._markers) if self._markers and may_kill else None
        input = {"report": self.reports.address, "kill": kill, "step": step}
        return self._request(functools.partial(self._client.send, RUN, input, idempotency_key=str(uuid.uuid4())))

    def result(self, call: str) -> Any:
        return self._request(lambda: self._client.result(call))

    def run(self, step: Step) -> Any:
        return self.result(self.start(step))

    def table(self, name: str | None = None) -> dict[str, Any]:
        scan = {"do": "scan", "table": name or self.name, "prefix": "", "limit": 1000}
        return dict(self.result(self.start(scan, may_kill=False))["entries"])

    def resolve(self, promise: str, value: object) -> None:
        self._signal(lambda: self._client.resolve(promise, value))

    def reject(self, promise: str, message: str) -> None:
        self._signal(lambda: self._client.reject(promise, message))

    def cancel(self, call: str) -> None:
        self._signal(lambda: self._client.cancel(call))

    def signal(self, call: str, name: str, value: object) -> None:
        self._request(lambda: self._client.signal(call, name, value))

    def send_message(self, call: str, name: str, value: object, key: str) -> None:
        self._request(lambda: self._client.send_message(call, name, value, idempotency_key=key))

    def _signal(self, request: Callable[[], None]) -> None:
        try:
            self._request(request)
        except Refused as refusal:
            # An earlier request, whose answer was lost, may have ended the call.
            if not self.is_killing or refusal.status != 409:
                raise


@contextmanager
def drive(system: System, markers: Path | None) -> Iterator[Driver]:
    """With a folder for `markers`, the code is killed after each step and during each effect."""
    deaths = system.code.deaths
    with receiving(system.code.kill if markers else None) as reports:
        yield Driver(system, reports, markers)
    if markers:
        assert any(markers.iterdir()), "the program did not kill itself"
        eventually(lambda: system.code.deaths > deaths or None)
    else:
        assert system.code.deaths == deaths
