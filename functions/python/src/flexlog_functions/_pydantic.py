"""Validates with Pydantic, which is imported only once a hint needs it."""

import contextlib
import functools
import importlib
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from ._shapes import cached_by_identity, is_generated

Factory = Callable[[], Any]

run_factory: ContextVar[Callable[[Factory], Any] | None] = ContextVar("flexlog_functions.run_factory", default=None)
"""While it is set, it runs each `default_factory` of the value that is being read."""

_building = threading.Lock()


@cached_by_identity
def adapter(hint: Any) -> Any:
    return importlib.import_module("pydantic").TypeAdapter(hint)


def validate(hint: Any, original: Callable[[Any], Any], value: str | dict[str, Any]) -> Any:
    """`original(value)`, for JSON's text or the arguments of a dataclass, with the defaults of `run_factory`."""
    if run_factory.get() and (validator := _redirected_validator(hint)):
        # The original raises any error again, in the way that the class has configured.
        with contextlib.suppress(Exception):
            return validator.validate_json(value) if isinstance(value, str) else validator.validate_python(value)
    return original(value)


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
    kept = ("default", "expected", "metadata", "serialization") if is_node else ()
    copy = {key: each if key in kept else _redirect(each, configs) for key, each in schema.items()}
    if is_node and schema["type"] in ("model", "dataclass"):
        configs[schema["cls"]] = schema.get("config")
    if is_node and is_generated(schema.get("default_factory")) and not schema.get("default_factory_takes_data"):
        copy["default_factory"] = functools.partial(_run, schema["default_factory"])
    return copy


def _run(factory: Factory) -> Any:
    run = run_factory.get()
    return run(factory) if run else factory()
