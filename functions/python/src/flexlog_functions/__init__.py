"""Functions that run exactly once on FlexLog, written as ordinary async code.

Begin with `App`, which holds the functions and serves them. `Context` is what a function can do, `Client` calls
functions from outside, and `flexlog_functions.testing` runs them without a worker.
"""

from ._app import App
from ._client import AsyncClient, Client
from ._context import Context
from ._effects import Attempt, current_attempt
from ._errors import Cancelled, Deadlock, Error, Failed, Refused, RetryAfter, Stuck, Unavailable
from ._names import Function, Keyed, Table
from ._run import Operation, Promise
from ._values import Header, KafkaRecord, Limit, NewRecord, Page, Record, Retry

__all__ = [
    "App",
    "AsyncClient",
    "Attempt",
    "Cancelled",
    "Client",
    "Context",
    "Deadlock",
    "Error",
    "Failed",
    "Function",
    "Header",
    "KafkaRecord",
    "Keyed",
    "Limit",
    "NewRecord",
    "Operation",
    "Page",
    "Promise",
    "Record",
    "Refused",
    "Retry",
    "RetryAfter",
    "Stuck",
    "Table",
    "Unavailable",
    "current_attempt",
]
