"""What a program should do, what a call of it has done, and how the two differ."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

Kind = Literal["stuck", "unfinished", "wrong result", "wrong effects"]


@dataclass(frozen=True)
class Program:
    name: str
    effects: Mapping[str, int]
    """The number of requests that the service gets for each path."""
    input: object = None
    result: object = None
    failure: str | None = None
    """A part of the message, if the call should fail."""
    answer: object = None
    """The value that ends its pause."""
    cancel: bool = False
    """Whether a cancellation ends its pause instead."""


@dataclass(frozen=True)
class Response:
    status: int
    body: object

    @property
    def is_stuck(self) -> bool:
        return self.status == 500 and isinstance(self.body, dict) and self.body.get("kind") == "stuck"


@dataclass(frozen=True)
class Fault:
    kind: Kind
    detail: str


def find_fault(
    program: Program, response: Response | None, effects: Mapping[str, int], keys: Mapping[str, set[str]]
) -> Fault | None:
    """`response` is None if the call has not ended. `keys` has the idempotency keys of each path."""
    if response is None:
        return Fault("unfinished", f"its effects so far are {dict(effects)}")
    if response.is_stuck:
        return Fault("stuck", str(response.body))
    if program.failure is not None:
        if response.status != 422 or program.failure not in str(response.body):
            return Fault("wrong result", f"expected the failure {program.failure!r}, got {response}")
    # As text, since Python takes `true` for 1.
    elif response.status != 200 or _canonical(response.body) != _canonical(program.result):
        return Fault("wrong result", f"expected {program.result!r}, got {response}")
    if dict(effects) != program.effects:
        return Fault("wrong effects", f"expected {program.effects}, got {dict(effects)}")
    for path, used in keys.items():
        if len(used) > 1:
            return Fault("wrong effects", f"{path} had several idempotency keys: {sorted(used)}")
    return None


def _canonical(value: object) -> str:
    return json.dumps(value, sort_keys=True)
