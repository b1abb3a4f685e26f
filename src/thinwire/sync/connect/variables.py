"""A loop's own variables, such as a counter or a best score, which no `state_dict` holds."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator, Mapping, MutableMapping
from types import FrameType
from typing import Any

from torch import Tensor

from thinwire.base.callers import package_of
from thinwire.base.private_apis.python import is_copy_of_locals, names_of
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError

Numbers = dict[str, float | None]
"""The values of a script's variables that hold a number or None, by name."""
MAX_NAMED = 4
CLOCK_SECONDS = 3600.0
"""A variable within this distance of a clock's reading is taken for a timer."""


class Variables:
    """Lets `connect` send and store plain variables, such as a counter or a best score.

    Args:
        holder: a dict, such as `globals()`, or an object whose attributes are the variables.
        *names: the names of the variables; by default all that `holder` has. They can hold numbers,
            strings, tensors and None, also in lists, tuples and dicts.

    Raises:
        ConfigError: `holder` has no variable of some name.

    Example:
        >>> progress = {"best": 0.5, "bad_epochs": 2}
        >>> Variables(progress, "best").state_dict()
        {'best': 0.5}
    """

    def __init__(self, holder: Any, *names: str) -> None:
        if not (isinstance(holder, MutableMapping) or hasattr(holder, "__dict__")):
            raise ConfigError(
                f"Variables() got a {type(holder).__name__}. Give it a dict or an object, and "
                'names, as in Variables(globals(), "best")'
            )
        self._values = holder if isinstance(holder, MutableMapping) else vars(holder)
        self._names = names
        if is_copy_of_locals(holder, sys._getframe(1)):
            raise ConfigError(
                "Variables() cannot write the local variables of a function. Keep them in a dict "
                "or a SimpleNamespace, and give it that"
            )
        if missing := [name for name in names if name not in self._values]:
            raise ConfigError(f"Variables() finds no {missing[0]!r}. Assign it before this call")

    def state_dict(self) -> dict[str, Any]:
        """Returns the variables' values, by name."""
        values = {name: self._values[name] for name in self._names or self._values}
        return {k: v.detach() if isinstance(v, Tensor) else v for k, v in values.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Assigns the values that `state_dict` has returned."""
        for name, value in state.items():
            old_value = self._values.get(name)
            is_tensor = isinstance(old_value, Tensor) and isinstance(value, Tensor)
            self._values[name] = value.to(old_value.device) if is_tensor else value  # type: ignore[union-attr]


class VariableWatch:
    """Finds the variables that the loop changes, and that a resumed or late machine lacks."""

    def __init__(self) -> None:
        self._initial_values: Numbers | None = None

    def loop_begins(self) -> None:
        """Records the variables at the program's first loop."""
        if self._initial_values is None:
            self._initial_values = _script_numbers()

    def changed(self) -> Numbers:
        """Returns the variables that have changed or appeared since the first loop began."""
        if self._initial_values is None:
            return {}
        first = self._initial_values.items()
        return {name: v for name, v in _script_numbers().items() if (name, v) not in first}

    def compare(self, run_values: Numbers, step: int) -> None:
        """Warns if the loop is about to continue with other values than the run's.

        Only variables that exist before the loop's first step are compared. The others cannot be
        read before the loop's body has assigned them.
        """
        local_values = _script_numbers()
        names = [
            name
            for name in run_values
            if name in local_values and repr(local_values[name]) != repr(run_values[name])
        ]
        differences = [
            f"{name} is {_format_value(local_values[name])} "
            f"instead of {_format_value(run_values[name])}"
            for name in names
            if not _is_timer(local_values[name])
        ]
        if differences:
            log_warning(
                "loop-variables",
                "this machine continues at step %d, but the loop's own variables have missed the "
                "earlier steps: %s. If they matter, pass them to connect() in a "
                "thinwire.Variables, or use run.step",
                step, ", ".join(differences[:MAX_NAMED]),
            )  # fmt: skip


def _script_frames() -> Iterator[FrameType]:
    """Yields the active frames that belong to no installed package, innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        package = package_of(frame)
        is_installed = "-packages" in frame.f_code.co_filename or package in sys.stdlib_module_names
        if package == "__main__" or not (is_installed or package == "thinwire"):
            yield frame
        frame = frame.f_back


def _script_numbers() -> Numbers:
    """Returns the numbers among the script's variables and `self` attributes; inner frames win."""
    numbers: Numbers = {}
    for frame in _script_frames():
        values = names_of(frame)
        attributes = getattr(values.get("self"), "__dict__", {})
        values |= {f"self.{name}": value for name, value in attributes.items()}
        for name, value in values.items():
            if name in numbers or name.startswith(("_", "self._")):
                continue
            if value is None or type(value) in (int, float):
                numbers[name] = value
            elif type(value) is Tensor and value.dim() == 0 and not value.is_complex():
                numbers[name] = value.item() if not value.is_meta else None
    return numbers


def _is_timer(value: float | None) -> bool:
    clocks = REAL.time(), REAL.monotonic()
    is_reading = isinstance(value, float) and not value.is_integer() and value > 1
    return is_reading and any(0 <= now - value < CLOCK_SECONDS for now in clocks)  # type: ignore[operator]


def _format_value(value: float | None) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)
