"""Turns a result of `Run.map` into plain data that other machines can receive, and back."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from typing import Any

from thinwire.base import tensor_file
from thinwire.errors import ConfigError

_OUTPUT = "thinwire: ModelOutput"
"""The first element of a tuple that stands for a Hugging Face `ModelOutput`."""


def packed(result: Any) -> Any:
    """Returns a result as plain data with its tensors on the host, as other machines receive it."""
    plain = _without_outputs(result)
    if not tensor_file.is_plain(plain):
        raise ConfigError(
            f"run.map() cannot send this {type(result).__name__}. Return numbers, strings, tensors "
            "or a ModelOutput, also in lists, tuples and dicts"
        )
    file = io.BytesIO()
    tensor_file.save(plain, file)
    return tensor_file.load(file)


def unpacked(value: Any) -> Any:
    """Returns the result that `packed` was given."""
    if not (type(value) is tuple and value and isinstance(value[0], str) and value[0] == _OUTPUT):
        return _mapped(value, unpacked)
    _, module, name, fields = value
    fields = unpacked(fields)
    # No import happens by a name that another machine has sent.
    kind = getattr(sys.modules.get(module), name, None)
    return kind(**fields) if _is_output_class(kind) else fields  # type: ignore[misc]


def _without_outputs(value: Any) -> Any:
    kind = type(value)
    if not _is_output_class(kind):
        return _mapped(value, _without_outputs)
    fields = {name: _without_outputs(field) for name, field in value.items()}
    # A decoder also returns its cache of keys and values, which only `generate` needs.
    fields = {name: field for name, field in fields.items() if tensor_file.is_plain(field)}
    return _OUTPUT, kind.__module__, kind.__name__, fields


def _is_output_class(kind: Any) -> bool:
    base = getattr(sys.modules.get("transformers.utils.generic"), "ModelOutput", None)
    return base is not None and isinstance(kind, type) and issubclass(kind, base)


def _mapped(value: Any, function: Callable[[Any], Any]) -> Any:
    if type(value) is dict:
        return {key: function(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(function, value))
    return value
