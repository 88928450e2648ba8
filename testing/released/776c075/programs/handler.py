"""Functions behind a URL, with every operation of the handler protocol. The path names the function."""

import json
from collections.abc import Callable, Generator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Steps = Generator[list[Any], Any, Any]


class Failed(Exception):
    pass


def add_to(account: str, amount: int) -> Any:
    return {"call": {"function": "account.add", "key": account, "input": amount}}


def add(given: Any) -> Steps:
    place = {"table": "balance", "key": given["key"]}
    balance = ((yield [{"read": place}])[0] or 0) + given["input"]
    if balance < 0:
        raise Failed("too little money")
    yield [{"write": place | {"value": balance}}]
    return balance


def transfer(given: Any) -> Steps:
    order = given["input"]
    yield [add_to(order["from"], -order["amount"])]
    return (yield [add_to(order["to"], order["amount"])])[0]


def peek(given: Any) -> Steps:
    return (yield [{"read": given["input"]}])[0]


def poke(given: Any) -> Steps:
    yield [{"write" if "value" in given["input"] else "delete": given["input"]}]


def nap(given: Any) -> Steps:
    """Takes 1 from an account and sleeps. If it is cancelled, it gives that back."""
    account, span = given["input"]
    yield [add_to(account, -1)]
    (once,) = yield [{"run": {"name": "mail"}}]
    try:
        yield [{"sleep": span}]
    except Failed:
        return ["undone", once.startswith(given["id"]), (yield [add_to(account, 1)])[0]]
    return ["woke", once.startswith(given["id"])]


def hold(given: Any) -> Steps:
    yield [{"sleep": given["input"]}]


def fickle(given: Any) -> Steps:
    """Contradicts itself, and is stuck, unless its input is what the table `mended` has."""
    (mended,) = yield [{"read": {"table": "mended", "key": "fickle"}}]
    if mended != given["input"]:
        yield [{"sleep": 0}, {"sleep": 1000 + len(given["answers"])}]
    return "mended"


def tour(given: Any) -> Steps:
    place = {"table": "notes", "key": given["id"]}
    yield [{"write": place | {"value": {"ä": [1, None]}}}]
    written, _, _ = yield [{"read": place}, "sync", {"sleep": 0.01}]
    yield [{"delete": place}]
    (deleted,) = yield [{"read": place}]
    (later,) = yield [{"send": {"function": "account.add", "key": "never", "input": 1, "after": "1d"}}]
    yield [{"cancel": later}]
    (balance,) = yield [{"call": {"function": "account.add", "key": given["id"], "input": 2, "after": 0.01}}]
    try:
        yield [{"run": {"name": "refused", "tries": 2, "timeout": "1h"}}]
    except Failed as why:
        return [written, deleted, balance, "no mail" in str(why), given["key"]]


def go_on(function: Callable[[Any], Steps], given: Any) -> Any:
    if "run" in given:
        return {"done": given["run"]["once"]} if given["run"]["name"] == "mail" else {"fail": "no mail"}
    answers, steps, first = {answer["op"]: answer for answer in given["answers"]}, function(given), 0
    try:
        operations = next(steps)
        while True:
            got: list[Any] = [answers.get(first + place) for place in range(len(operations))]
            if None in got:
                return {"do": [operation for operation, answer in zip(operations, got) if answer is None]}
            first += len(operations)
            failed = [answer["fail"] for answer in got if "fail" in answer]
            operations = steps.throw(Failed(failed[0])) if failed else steps.send([answer["done"] for answer in got])
    except StopIteration as end:
        return {"done": end.value}
    except Failed as why:
        return {"fail": str(why)}


FUNCTIONS = {f"/{function.__name__}": function for function in (add, transfer, peek, poke, nap, hold, fickle, tour)}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        given = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer = json.dumps(go_on(FUNCTIONS[self.path], given)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_: Any) -> None:
        pass


with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
    print(f"ready http://127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()
