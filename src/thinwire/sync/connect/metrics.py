"""Reads the metrics that `Run.all_reduce` is given, and warns if it would average a count."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from numbers import Integral
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.base.warning import warn_once
from thinwire.errors import ConfigError

WATCHED_STEPS = 8
"""A float that is a whole number in this many first steps, and varies, is treated as a count."""


class Metrics(NamedTuple):
    """A machine's metrics by name: `means` are reduced like the gradients, and `sums` are added."""

    means: dict[str, float]
    sums: dict[str, float]

    def names(self) -> list[str]:
        """Returns the names of all metrics."""
        return [*self.means, *self.sums]


def parse_metrics(means: Any, sums: Any) -> Metrics:
    """Converts the arguments of `all_reduce` to floats; raises a ConfigError if they are wrong."""
    if not (isinstance(means, Mapping | None) and isinstance(sums, Mapping | None)):
        raise ConfigError('run.all_reduce() takes metrics by name, as in {"loss": loss}')
    metrics = Metrics(_numbers_in(means or {}), _numbers_in(sums or {}))
    if sums and (duplicates := metrics.means.keys() & metrics.sums.keys()):
        raise ConfigError(f"run.all_reduce() got {min(duplicates)!r} as a metric and in sums=")
    return metrics


def parse_number(name: str, value: Any) -> float:
    """Converts one argument of `all_reduce` to a float; raises a ConfigError if that fails."""
    try:
        return float(value.detach() if isinstance(value, Tensor) else value)
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(f"run.all_reduce() needs {name!r} as a single number") from None


class CountWatch:
    """Watches the first values of each averaged metric, and warns once if they are counts."""

    def __init__(self) -> None:
        self._values: defaultdict[str, list[float]] = defaultdict(list)

    def record(self, raw_metrics: Mapping[str, Any], numbers: Mapping[str, float]) -> None:
        """Records one step's averaged metrics, as the user passed them and as floats."""
        for name, number in numbers.items():
            values = self._values[name]
            if len(values) == WATCHED_STEPS:
                continue
            values.append(number)
            are_whole = len(values) == WATCHED_STEPS and all(map(float.is_integer, values))
            # A constant, or a value that is only ever 0 or 1, is no evidence of a count.
            if _is_integer(raw_metrics[name]) or (are_whole and max(values) > max(1, min(values))):
                warn_once(
                    "averaged-count",
                    f"the metric {name!r} is a whole number, but run.all_reduce() averages it over "
                    f"the machines. If it is a count, pass it as sums={{{name!r}: ...}}",
                )


def _numbers_in(metrics: Mapping[str, Any]) -> dict[str, float]:
    return {name: parse_number(name, value) for name, value in metrics.items()}


def _is_integer(value: Any) -> bool:
    if isinstance(value, Tensor):
        return not value.is_floating_point() and value.dtype != torch.bool
    return isinstance(value, Integral) and not isinstance(value, bool)
