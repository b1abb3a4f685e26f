"""Settings as values: frozen, equal by content, `repr` is the constructor, JSON and back."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields
from inspect import Signature, signature
from typing import Any, ClassVar, Self

from thinwire.base.arguments import check_names
from thinwire.base.text import brief, one_line
from thinwire.errors import ConfigError

LAZY_IMPORTS: list[Callable[[], object]] = []
"""Functions that import more settings; `Value.from_json` calls them for a name that it lacks.

A class registers when it is imported. The package's `__init__.py` adds the one for the baselines.
"""


class _SignatureOfInit:
    """Makes `help` and editors show a setting's fields in place of the arguments of `__new__`."""

    def __get__(self, value: Value | None, kind: type[Value]) -> Signature:
        own = signature(kind.__init__)
        return own.replace(parameters=[*own.parameters.values()][1:], return_annotation=kind)


@dataclass(frozen=True, repr=False)
class Value:
    """The base of every setting: its `repr` builds it again, and so does its JSON.

    Example:
        >>> from thinwire import QSGD, TopK
        >>> TopK(density=0.01) >> QSGD(bits=4)
        TopK(density=0.01) >> QSGD(bits=4)
        >>> Value.from_json(TopK(k=40).to_json()) == TopK(k=40)
        True
    """

    __signature__ = _SignatureOfInit()
    _classes: ClassVar[dict[str, type[Value]]] = {}

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        known = Value._classes.setdefault(cls.__name__, cls)
        if (known.__module__, known.__qualname__) != (cls.__module__, cls.__qualname__):
            raise TypeError(f"two settings are called {cls.__name__}: {known} and {cls}")

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        """Raises an error that lists the right names if an argument is not known."""
        check_names(cls.__name__, kwargs, [f.name for f in fields(cls) if f.init] if kwargs else [])
        return super().__new__(cls)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{k}={v!r}' for k, v in self._chosen())})"

    def to_json(self) -> dict[str, Any]:
        """Returns `{class name: {field: value}}`, defaults left out."""
        return {type(self).__name__: {k: _plain(v) for k, v in self._chosen()}}

    @staticmethod
    def from_json(data: dict[str, Any]) -> Any:
        """Returns the value that `to_json` wrote.

        Raises:
            ConfigError: the data names no setting of this version, or an argument it lacks.
        """
        chosen: Any = next(iter(data.values()), None) if isinstance(data, dict) else None
        if not (isinstance(chosen, dict) and len(data) == 1):
            raise ConfigError(
                f"{brief(data)} is not a setting; a setting is written like {{'TopK': {{'k': 40}}}}"
            )
        (name,) = data
        if name not in Value._classes:
            for import_more in LAZY_IMPORTS:
                import_more()
        if name not in Value._classes:
            known = ", ".join(sorted(Value._classes))
            raise ConfigError(f"no setting is called {brief(name)}; there are: {known}")
        arguments = {k: _setting(v) for k, v in chosen.items()}
        try:
            return Value._classes[name](**arguments)
        except TypeError as error:
            raise ConfigError(f"{name}: {one_line(error, 300)}") from None

    def _chosen(self) -> list[tuple[str, Any]]:
        pairs = [(f, getattr(self, f.name)) for f in fields(self)]
        return [(f.name, v) for f, v in pairs if f.default is MISSING or v != f.default]


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(_plain(v) for v in value)
    return value.to_json() if isinstance(value, Value) else value


def _setting(data: Any) -> Any:
    if isinstance(data, (list, tuple)):
        return tuple(_setting(v) for v in data)
    return Value.from_json(data) if isinstance(data, dict) else data
