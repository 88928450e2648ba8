"""The exceptions of functions, effects and clients."""

import sysconfig
import traceback
from typing import Any, ClassVar

from ._values import Duration, seconds_of

_MAX_MESSAGE = 8192
_MAX_STACK = 16384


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


def located_summary(error: BaseException) -> str:
    """`summary` in one line, with the last line of the application that the exception has passed, and of a library."""
    text = " ".join(summary(error).split())
    places = []
    for frame, line in traceback.walk_tb(error.__traceback__):
        code = frame.f_code
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in ("flexlog_functions", "asyncio", "concurrent"):
            places.append((package, code.co_filename, f"{code.co_name}, {code.co_filename}:{line}"))
    if not places:
        return text
    # The application may be installed as a library is. Its function is the outermost.
    own = [place for _, path, place in places if not _is_installed(path)]
    own = own or [place for package, _, place in places if package == places[0][0]]
    last = places[-1][2]
    return f"{text} (in {last})" if last == own[-1] else f"{text} (in {own[-1]}; raised in {last})"


def _is_installed(path: str) -> bool:
    return path.startswith((sysconfig.get_path("stdlib"), "<")) or "site-packages" in path or "dist-packages" in path


def stack_of(error: BaseException) -> str:
    """The traceback, with its causes. A long one loses its middle."""
    text = "".join(traceback.format_exception(error))
    return text if len(text) <= _MAX_STACK else f"{text[: _MAX_STACK // 2]}\n...\n{text[-_MAX_STACK // 2 :]}"
