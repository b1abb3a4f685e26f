"""The names of all warnings, and the functions that give a warning with its name.

Warnings with the same cause and the same way out share a name;
docs/reference/errors-and-warnings.md explains each. The name ends the text, in brackets, because
Python's warning filters match the start of a text.

This module imports nothing of thinwire, so the layers below `base` may import it, too.
"""

from __future__ import annotations

import functools
import logging
import sys
import warnings
from typing import Literal

WarningName = Literal[
    "averaged-count",
    "cannot-write",
    "carried-state",
    "damaged-file",
    "different-saves",
    "different-weights",
    "diverging",
    "extra-traffic",
    "incomplete-output",
    "inexact-split",
    "library-version",
    "loader-guess",
    "local-score",
    "loop-variables",
    "low-resources",
    "machine-away",
    "machines-differ",
    "missed-round",
    "missing-checkpoint",
    "no-last-snapshot",
    "no-rounds",
    "non-finite",
    "old-run",
    "older-version",
    "other-writer",
    "outlier-worker",
    "own-buffers",
    "partial-gradient",
    "partial-resume",
    "per-rank-tensors",
    "plain-ddp",
    "precise-regression",
    "preset-changed",
    "ranks-drift",
    "refused",
    "rising-loss",
    "same-batches",
    "sample-axis",
    "security",
    "short-run",
    "slow-kernels",
    "slow-machine",
    "slow-rounds",
    "state-dict-reads",
    "stopped",
    "too-few-workers",
    "uneven-end",
    "unlike-data",
    "unreachable",
    "unsent-steps",
    "unused-option",
    "unusual-optimizer",
    "waiting",
    "weights-written",
    "whole-steps",
    "worker-layout",
]

LOGGED: dict[str, str] = {}
"""The first text of each kind of warning that this process has logged, by name, for reports."""
_LOG = logging.getLogger("thinwire")


def with_name(name: WarningName, text: str) -> str:
    """Returns a warning's text as the user sees it.

    Example:
        >>> with_name("diverging", "the run diverges")
        'the run diverges [diverging]'
    """
    return f"{text} [{name}]"


def log_warning(
    name: WarningName, text: str, *values: object, log: logging.Logger = _LOG, mild: bool = False
) -> None:
    """Logs a warning.

    Args:
        name: under which the manual explains it.
        text: with a `%` field for each value.
        values: for these fields.
        log: the logger.
        mild: this time it is an ordinary event, and is logged as information, without a name.
    """
    if mild:
        log.info(text, *values, stacklevel=2)
    else:
        LOGGED.setdefault(name, text % values if values else text)
        log.warning(with_name(name, text), *values, stacklevel=2)


@functools.cache
def warn_once(name: WarningName, text: str) -> None:
    """Logs a warning, but the same one only once in a process."""
    log_warning(name, text)


def warn(name: WarningName, text: str) -> None:
    """Issues a `UserWarning`, with the line of the user's program that led here."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and _is_library(frame.f_globals.get("__name__", "")):
        frame, level = frame.f_back, level + 1
    warnings.warn(with_name(name, text), UserWarning, stacklevel=level + 1)


def _is_library(module: str) -> bool:
    return module.partition(".")[0] in ("thinwire", "torch", "contextlib", "functools")
