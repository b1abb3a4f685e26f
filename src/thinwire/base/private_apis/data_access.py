"""Notices any use of a parameter's `.data`, whose writes torch does not count in its version."""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

from torch import Tensor, nn


class _DataAttribute:
    """Stands in for `Parameter.data`.

    Attributes:
        uses: how often any parameter's has been read or assigned.
        aliases: the tensors of those uses that still exist. A view keeps its base alive.
    """

    def __init__(self) -> None:
        self.uses = 0
        self.aliases: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self._original: Any = Tensor.data

    def __get__(self, parameter: Tensor | None, owner: type | None = None) -> Any:
        data = self._original.__get__(parameter, owner)
        if parameter is not None:
            self._note(data)
        return data

    def __set__(self, parameter: Tensor, data: Tensor) -> None:
        self._original.__set__(parameter, data)
        self._note(data if data._base is None else data._base)

    def _note(self, alias: Tensor) -> None:
        self.uses += 1
        self.aliases[id(alias)] = alias


def watch_data() -> None:
    """Begins to count; call it before the program has any parameter."""
    if "data" not in vars(nn.Parameter):
        setattr(nn.Parameter, "data", _DataAttribute())  # noqa: B010


def uses_of_data() -> int | None:
    """Returns a count that rises before any write through `.data`; None if it might not."""
    watch = vars(nn.Parameter).get("data")
    return watch.uses if isinstance(watch, _DataAttribute) and not watch.aliases else None
