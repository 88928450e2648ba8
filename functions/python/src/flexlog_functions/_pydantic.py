"""Validates with Pydantic, which is imported only once a hint needs it."""

import contextlib
import datetime
import functools
import importlib
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

from ._shapes import cached_by_identity, is_generated, is_model
from ._sources import call_time, reads_clock, seconds

Factory = Callable[[], Any]

run_factory: ContextVar[Callable[[Factory], Any] | None] = ContextVar("flexlog_functions.run_factory", default=None)
"""While it is set, it runs each `default_factory` of the value that is being read."""

_building = threading.Lock()
_NO_SCHEMAS = ("default", "expected", "metadata", "serialization")


@cached_by_identity
def adapter(hint: Any) -> Any:
    return importlib.import_module("pydantic").TypeAdapter(hint)


def validate(hint: Any, original: Callable[[Any], Any], value: str | dict[str, Any]) -> Any:
    """`original(value)`, for JSON's text or the arguments of a dataclass, with `run_factory` and `call_time`."""
    is_redirected = run_factory.get() or (call_time.get() is not None and validators_read_clock(hint))
    if is_redirected and (validator := _redirected_validator(hint)):
        # The original raises any error again, in the way that the class has configured.
        with contextlib.suppress(Exception):
            return validator.validate_json(value) if isinstance(value, str) else validator.validate_python(value)
    return original(value)


@cached_by_identity
def validators_read_clock(hint: Any) -> bool:
    is_annotated = hasattr(hint, "__metadata__")
    if not (is_annotated or is_model(hint) or hasattr(hint, "__pydantic_fields__")):
        return False
    with contextlib.suppress(Exception):
        return any(map(_reads_clock, _nodes(dict(adapter(hint).core_schema))))
    return False


def _nodes(schema: Any) -> Iterator[dict[str, Any]]:
    if type(schema) is dict:
        is_node = isinstance(schema.get("type"), str)
        if is_node:
            yield schema
        schema = [each for key, each in schema.items() if not (is_node and key in _NO_SCHEMAS)]
    for each in schema if type(schema) in (list, tuple) else ():
        yield from _nodes(each)


def _reads_clock(node: dict[str, Any]) -> bool:
    return node.get("now_op") == "future" or any(reads_clock(node[key]) for key in _code_keys(node))


def _code_keys(node: dict[str, Any]) -> list[str]:
    """Those of a validator's function, and of a factory that `run_factory` does not run."""
    keys = ["function", "default_factory"] if node.get("default_factory_takes_data") else ["function"]
    return [key for key in keys if callable(node.get(key))]


@cached_by_identity
def _redirected_validator(hint: Any) -> Any:
    """A second validator, since a default that is added to the JSON counts as sent, and is validated."""
    if not getattr(getattr(hint, "model_validate_json", None), "__module__", "pydantic.").startswith("pydantic."):
        return None
    with contextlib.suppress(Exception), _building, contextlib.ExitStack() as restore:
        configs: dict[Any, Any] = {}
        schema = _redirect(dict(adapter(hint).core_schema), configs)
        # For a complete class, Pydantic ignores the schema and uses the validator that the class has.
        for kind in configs:
            if vars(kind).get("__pydantic_complete__"):
                kind.__pydantic_complete__ = False
                restore.callback(setattr, kind, "__pydantic_complete__", True)
        return importlib.import_module("pydantic_core").SchemaValidator(schema, configs.get(hint))
    return None


def _redirect(schema: Any, configs: dict[Any, Any]) -> Any:
    """A copy of a core schema. `configs` gains those of its classes."""
    if type(schema) in (list, tuple):
        return type(schema)(_redirect(each, configs) for each in schema)
    if type(schema) is not dict:
        return schema
    # Otherwise its keys are the names of fields, or tags.
    is_node = isinstance(schema.get("type"), str)
    kept = _NO_SCHEMAS if is_node else ()
    copy = {key: each if key in kept else _redirect(each, configs) for key, each in schema.items()}
    if is_node and schema["type"] in ("model", "dataclass"):
        configs[schema["cls"]] = schema.get("config")
    if is_node and is_generated(schema.get("default_factory")) and not schema.get("default_factory_takes_data"):
        copy["default_factory"] = functools.partial(_run, schema["default_factory"])
    for key in _code_keys(schema) if is_node else ():
        if reads_clock(schema[key]):
            copy[key] = functools.partial(_run_with_clock, schema[key])
    if is_node and schema.get("now_op") == "future":
        del copy["now_op"]
        reference = {"ref": copy.pop("ref")} if "ref" in copy else {}
        check = {"type": "no-info", "function": _check_future}
        return {"type": "function-after", "function": check, "schema": copy, **reference}
    return copy


def _run_with_clock(function: Callable[..., Any], *arguments: Any) -> Any:
    stopped = call_time.get()
    return (stopped.copy_of(function) if stopped else function)(*arguments)


def _check_future(value: datetime.date) -> datetime.date:
    """After an error, the original validator gives Pydantic's own message."""
    now = datetime.datetime.fromtimestamp(seconds(), getattr(value, "tzinfo", None))
    if value <= (now if isinstance(value, datetime.datetime) else now.date()):
        raise ValueError("it is not in the future")
    return value


def _run(factory: Factory) -> Any:
    run = run_factory.get()
    return run(factory) if run else factory()
