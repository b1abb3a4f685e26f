"""Argument checks whose errors list the valid names or values."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from difflib import get_close_matches
from functools import wraps
from inspect import Parameter, isabstract, signature
from types import FunctionType
from typing import Any, cast

from thinwire.base.text import brief
from thinwire.errors import ConfigError


def known_names[F: Callable[..., Any]](function: F) -> F:
    """Decorates a function so that its error for an unknown argument lists the valid names.

    Example:
        >>> @known_names
        ... def train(H=8, density=0.01): ...
        >>> train(dens=0.05)
        Traceback (most recent call last):
        ...
        TypeError: train() takes no argument 'dens'; did you mean density? It takes H, density
    """
    called = function.__qualname__.removesuffix(".__init__")

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        names, positions = _parameters(function)
        check_names(called, kwargs, names)
        if len(args) > positions and isinstance(args[positions], dict):
            raise TypeError(f"{called}() takes a preset with two stars: {called}(..., **preset)")
        return function(*args, **kwargs)

    return cast(F, call)


def check_names(called: str, given: Iterable[str], known: Sequence[str]) -> None:
    """Raises a TypeError that lists the right names if an argument is not known.

    Args:
        called: the name of the function or class.
        given: the names of the arguments that were passed.
        known: the names of the arguments that it accepts.
    """
    for name in given:
        if name not in known:
            near = close_to(name, known)
            guess = f"; did you mean {near}? It" if near else "; it"
            raise TypeError(
                f"{called}() takes no argument {name!r}{guess} takes {', '.join(known)}"
            )


def close_to(name: str, known: Iterable[str]) -> str | None:
    """Returns the known name that is closest to `name`, ignoring case, or None if none is close.

    Example:
        >>> close_to("topk", ["Sign", "TopK"]), close_to("x", ["Sign"])
        ('TopK', None)
    """
    lower = {other.lower(): other for other in known}
    found = get_close_matches(name.lower(), lower, n=1)
    return lower[found[0]] if found else None


def instead_of(value: object, kind: type) -> str:
    """Returns advice for an error message about a `value` that is not an instance of `kind`.

    Example:
        >>> import thinwire as tw
        >>> instead_of("topk", tw.Compressor)
        'write TopK()'
        >>> instead_of(3, int)
        'give an int'
    """
    # Other classes are for use inside the package only.
    public = getattr(sys.modules.get("thinwire._api"), "__all__", ())
    made = sorted({each.__name__ for each in _kinds_of(kind)} & {*public})
    if isinstance(value, type) and value.__name__ in made:
        return f"write {value.__name__}()"
    if isinstance(value, str) and (near := close_to(value, made)):
        return f"write {near}()"
    if len(made) > 1:
        return f"give one of {', '.join(made)}"
    return f"give {'an' if kind.__name__[0] in 'AEIOUaeiou' else 'a'} {kind.__name__}"


def _kinds_of(kind: type) -> list[type]:
    """Returns the concrete classes among `kind` and all its subclasses."""
    below: list[type] = type.__subclasses__(kind)
    found = [each for direct in below for each in _kinds_of(direct)]
    return found if isabstract(kind) else [kind, *found]


def _parameters(function: Callable[..., Any]) -> tuple[list[str], int]:
    """Returns a function's parameter names, and how many parameters can be passed by position."""
    known = signature(function).parameters.values()
    names = [p.name for p in known if p.name != "self" and p.kind is not Parameter.VAR_KEYWORD]
    places = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
    return names, sum(p.kind in places for p in known)


def one_of[T](owner: object, name: str, value: T, choices: tuple[T, ...]) -> None:
    """Raises a ConfigError unless `value` is one of `choices`."""
    if value not in choices:
        listed = ", ".join(repr(c) for c in choices)
        raise ConfigError(f"{_called(owner)}: {name} is {brief(value)}; choose one of {listed}")


def in_range(owner: object, name: str, value: float, low: float, high: float) -> None:
    """Raises a ConfigError unless `low <= value <= high`."""
    number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not (number and low <= value <= high):
        raise ConfigError(
            f"{_called(owner)}: {name} is {brief(value)}; it must lie in [{low}, {high}]"
        )


def whole(owner: object, name: str, value: int, low: int, high: int) -> None:
    """Raises a ConfigError unless `value` is a whole number in [low, high]."""
    if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
        raise ConfigError(
            f"{_called(owner)}: {name} is {brief(value)}; it must be a whole number in "
            f"[{low}, {high}]"
        )


def of_kind(owner: object, name: str, value: object, *kinds: type) -> None:
    """Raises a ConfigError unless `value` is an instance of one of these classes."""
    if not isinstance(value, kinds):
        way_out = " or ".join(
            "give None" if k is type(None) else instead_of(value, k) for k in kinds
        )
        raise ConfigError(f"{_called(owner)}: {name} is {brief(value)}; {way_out}")


def _called(owner: object) -> str:
    if isinstance(owner, str):
        return owner
    return owner.__name__ if isinstance(owner, FunctionType) else type(owner).__name__
