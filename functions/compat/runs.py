"""Runs all programs of a language at once, with a real worker and one handler process."""

import contextlib
import http.client
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from outcomes import Fault, Program, Response, find_fault
from processes import TIMEOUT, deploy, free_address, missing, operate, serving
from service import Service, listening

A = TypeVar("A")
B = TypeVar("B")

Faults = dict[str, Fault | None]
"""By the name of each program that has run."""


@dataclass
class Call:
    program: Program
    id: str
    response: Response | None = None
    is_held: bool = False
    """It stays in its pause until the handler has been replaced."""
    has_paused: bool = False
    promise: str | None = None


class Run:
    """The calls at one worker, whose handler can be replaced at the same URL."""

    def __init__(self, language: str, worker: str) -> None:
        self.worker = worker
        self.service = Service(self._on_pause)
        self.service_url = ""
        self.handler = contextlib.ExitStack()
        self._language = language
        self._address = free_address()
        self._programs: list[Program] = []
        self._calls: dict[str, Call] = {}
        self._changed = threading.Condition()

    def deploy(self, sdk: str, *, is_streaming: bool = True) -> None:
        self._serve(sdk, is_restarted=False, is_streaming=is_streaming)
        deploy(self.worker, f"http://{self._address}", is_streaming=is_streaming)
        response = self._request("POST", "/programs")
        assert response.status == 200, response
        assert isinstance(response.body, list)
        self._programs = [Program(**declaration) for declaration in response.body]

    def replace_handler(self, sdk: str) -> None:
        """Kills the handler, and starts another. The URL is not deployed again."""
        self.handler.close()
        with self._changed:
            for call in self._calls.values():
                call.is_held = False
        self._serve(sdk, is_restarted=True, is_streaming=True)

    def _serve(self, sdk: str, *, is_restarted: bool, is_streaming: bool) -> None:
        folder = Path(os.environ.get("FLEXLOG_SDKS") or missing("the SDKs are not built: run ci/functions-compat"), sdk)
        commands: dict[str, list[str | Path]] = {
            "python": [sys.executable, Path(__file__).parent / "python" / "handler.py"],
            "typescript": ["node", folder / "handler.mjs"],
        }
        variables = {
            "PYTHONPATH": str(folder / "functions" / "python" / "src"),
            # Sets have another order after a restart, and the same one in each test.
            "PYTHONHASHSEED": str(1 + is_restarted),
            "SERVICE": self.service_url,
            "RESTARTED": str(int(is_restarted)),
            "STREAMING": str(int(is_streaming)),
            "NO_PROXY": "127.0.0.1",
            "no_proxy": "127.0.0.1",
        }
        self.handler.enter_context(serving(*commands[self._language], self._address, **variables))

    def straight_through(self) -> list[Call]:
        """Calls each program. Its pause ends before the function awaits it, so it is not suspended."""
        calls = self._start(is_held=False)
        self._await(lambda: all(call.response for call in calls))
        return calls

    def until_paused(self) -> list[Call]:
        """Calls each program, and returns once it has paused, ended or got stuck."""
        calls = self._start(is_held=True)
        assert self._await(lambda: all(call.response or call.has_paused for call in calls)), self.faults(calls)
        return calls

    def resume(self, calls: list[Call]) -> None:
        """Ends the pauses, and waits for the calls."""
        _at_once(self._end_pause, calls)
        self._await(lambda: all(call.response for call in calls))

    def retry(self, calls: list[Call]) -> None:
        """Retries whatever is stuck, and waits for these calls again. A new handler alone does not continue them."""
        operate(self.worker, "retry", "--stuck")
        for call in calls:
            call.response = None
            self._watch(call)

    def faults(self, calls: list[Call]) -> Faults:
        faults = {}
        for call in calls:
            requests = self.service.requests[call.id]
            faults[call.program.name] = find_fault(call.program, call.response, requests.counts, requests.keys)
        return faults

    def _start(self, *, is_held: bool) -> list[Call]:
        def start(program: Program) -> Call:
            response = self._request("POST", f"/{program.name}?wait=no", program.input)
            assert response.status == 202, f"cannot start {program.name}: {response}"
            assert isinstance(response.body, dict)
            call = Call(program, response.body["id"], is_held=is_held)
            with self._changed:
                self._calls[call.id] = call
                self._changed.notify_all()
            self._watch(call)
            return call

        return _at_once(start, self._programs)

    def _watch(self, call: Call) -> None:
        def watch() -> None:
            deadline = time.monotonic() + 2 * TIMEOUT
            # A call that never ends keeps its empty response, and is reported as unfinished.
            with contextlib.suppress(OSError):
                while time.monotonic() < deadline:
                    response = self._request("GET", f"/calls/{call.id}", timeout=2 * TIMEOUT)
                    # The status 503 means that the handler is slow to start.
                    if response.status != 503:
                        with self._changed:
                            call.response = response
                            self._changed.notify_all()
                        return

        threading.Thread(target=watch, daemon=True).start()

    def _on_pause(self, id: str, promise: str | None) -> bool:
        with self._changed:
            # An effect can overtake the response that has its call's id.
            assert self._changed.wait_for(lambda: id in self._calls, TIMEOUT), f"the call {id} is unknown"
            call = self._calls[id]
            call.has_paused, call.promise = True, promise
            self._changed.notify_all()
            if call.is_held:
                return promise is not None
        self._end_pause(call)
        return True

    def _end_pause(self, call: Call) -> None:
        if call.promise is None:
            return
        if call.program.cancel:
            response = self._request("POST", f"/calls/{call.id}/cancel")
        else:
            response = self._request("POST", f"/promises/{call.promise}", {"done": call.program.answer})
        # A kill can repeat the effect that reports the pause, so the call may have ended.
        assert response.status in (202, 204, 409), f"cannot resume {call.program.name}: {response}"

    def _await(self, condition: Callable[[], bool]) -> bool:
        with self._changed:
            return self._changed.wait_for(condition, TIMEOUT)

    def _request(self, method: str, path: str, body: object = None, timeout: float = TIMEOUT) -> Response:
        with contextlib.closing(http.client.HTTPConnection(self.worker, timeout=timeout)) as connection:
            content = json.dumps(body) if method == "POST" else None
            connection.request(method, path, content, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return Response(response.status, json.loads(response.read() or "null"))


def _at_once(request: Callable[[A], B], items: list[A]) -> list[B]:
    """Concurrent requests share the worker's appends, which saves processor time."""
    with ThreadPoolExecutor(64) as threads:
        return list(threads.map(request, items))


@contextlib.contextmanager
def running(language: str, worker: str) -> Iterator[Run]:
    run = Run(language, worker)
    with listening(run.service) as run.service_url, run.handler:
        yield run


def stuck(calls: list[Call]) -> list[Call]:
    return [call for call in calls if call.response and call.response.is_stuck]
