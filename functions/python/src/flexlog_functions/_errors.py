"""The exceptions of functions, effects and clients."""

import sys
import traceback
from typing import Any, ClassVar

from ._values import Duration, seconds_of

_MAX_MESSAGE = 8192
_RUNTIME = ("flexlog_functions", "asyncio", "concurrent")


class Error(Exception):
    """A final error of a call or an operation. If a function does not catch it, the function's caller receives it."""

    kind: ClassVar[str] = "failed"


class Failed(Error):
    """A function or an effect has failed on purpose. An effect that raises it is not attempted again."""


class Cancelled(Error):
    """The call was cancelled. Later operations work, so the function can undo its changes."""

    kind = "cancelled"


class Deadlock(Error):
    """The call would wait for itself: a function that holds its key waits for it."""

    kind = "deadlock"


class RetryAfter(Exception):
    """Raised by an effect to set the pause before its next attempt."""

    def __init__(self, message: str, after: Duration) -> None:
        super().__init__(message)
        self.seconds = seconds_of(after)


class Stuck(Exception):
    """The call has a bug, or its code no longer matches its journal. It is kept until it is retried or killed."""


class Refused(Exception):
    """The worker refused a request, for example for an unknown function or a missing token."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class Unavailable(Exception):
    """The worker did not answer, or cannot go on now. The request may have taken effect."""


class Misuse(RuntimeError):
    """The code breaks a rule of functions. No retry can help, so the call is stuck even if an effect raises this."""


class WrongInput(Misuse):
    """A schedule or consumer has supplied an input of another type."""


KINDS: dict[str, type[Error]] = {error.kind: error for error in (Failed, Cancelled, Deadlock)}


def error_from_json(fail: dict[str, Any]) -> Error:
    return KINDS.get(fail["kind"], Failed)(fail["message"])


def error_to_json(error: Error) -> dict[str, str]:
    return {"kind": error.kind, "message": str(error)}


def inner_errors(error: BaseException) -> list[BaseException]:
    """The members of an exception group, at any depth, or else the exception itself."""
    # Python 3.10 has no such builtin class.
    if any(base.__name__ == "BaseExceptionGroup" for base in type(error).__mro__):
        members: tuple[BaseException, ...] = getattr(error, "exceptions", ())
        return [inner for member in members for inner in inner_errors(member)]
    return [error]


def summary(error: BaseException) -> str:
    """The exception's class and text, of bounded length."""
    return f"{type(error).__name__}: {error}".removesuffix(": ")[:_MAX_MESSAGE]


def report(error: BaseException) -> dict[str, Any]:
    """The fields of `stuck`. The message names the last line of the application, and of a library."""
    message = " ".join(summary(error).split())
    places = [
        (package, f"{frame.f_code.co_name}, {frame.f_code.co_filename}:{line}")
        for frame, line in traceback.walk_tb(error.__traceback__)
        if (package := frame.f_globals.get("__name__", "").partition(".")[0]) not in _RUNTIME
    ]
    # The application may be installed as a library is. Its function is the outermost.
    own = [place for package, place in places if package not in sys.stdlib_module_names and "-packages" not in place]
    if own := own or [place for package, place in places if package == places[0][0]]:
        message += f" (in {own[-1]})" if own[-1] == places[-1][1] else f" (in {own[-1]}; raised in {places[-1][1]})"
    return {"message": message, "stack": stack_of(error)}


def stack_of(error: BaseException) -> str:
    """The traceback, with its causes. A long one loses its middle."""
    text = "".join(traceback.format_exception(error))
    return text if len(text) <= 2 * _MAX_MESSAGE else f"{text[:_MAX_MESSAGE]}\n...\n{text[-_MAX_MESSAGE:]}"
