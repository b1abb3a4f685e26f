"""Parses the options of `thinwire run` that reach the script in every mode."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from thinwire.base.command import SETTINGS
from thinwire.base.files import check_writable, to_text
from thinwire.base.text import brief
from thinwire.base.units import format_rate, rate_or_volume
from thinwire.errors import ConfigError

MIN_BANDWIDTH = 1e5
"""The lowest value of `--max-bandwidth`, in bits per second."""


@dataclass(frozen=True)
class ScriptOptions:
    """The options that the script's processes read with `command_options`.

    Args:
        preset: the name of the method for local steps.
        arguments: the arguments of that preset, including H.
        settings: the arguments of `LocalSGD` that belong to no preset.
        key: the absolute path of the run's key file.
        log: the absolute path of the file that records the steps or rounds.
        max_bandwidth: the limit for this machine's link, in bits per second.
    """

    preset: str | None = None
    arguments: Mapping[str, Any] = field(default_factory=dict)
    settings: Mapping[str, Any] = field(default_factory=dict)
    key: str | None = None
    log: str | None = None
    max_bandwidth: float | None = None

    @staticmethod
    def parse(
        *,
        preset: str | None,
        H: str | None,
        values: Sequence[str],
        ranks_per_worker: int | None,
        key: Path | None,
        log: Path | None,
        max_bandwidth: str | None,
    ) -> ScriptOptions:
        """Parses these options, and the `values` of `--set`; raises a ConfigError for a bad one."""
        pairs = [_parse_setting(value) for value in values]
        if H is not None:
            pairs.append(("H", _parse_steps(H)))
        arguments = _unique_options(pairs)
        settings = {name: arguments.pop(name) for name in SETTINGS if name in arguments}
        if ranks_per_worker is not None:
            settings["ranks_per_worker"] = ranks_per_worker
        if log is not None:
            _check_log(log)
        return ScriptOptions(
            preset=preset,
            arguments=arguments,
            settings=settings,
            key=None if key is None else str(key.resolve()),
            log=None if log is None else str(log.absolute()),
            max_bandwidth=None if max_bandwidth is None else _parse_bandwidth(max_bandwidth),
        )

    @property
    def has_schedule(self) -> bool:
        """Whether H is a schedule that a run has logged."""
        return isinstance(self.arguments.get("H"), tuple)

    def to_dict(self) -> dict[str, Any]:
        """Returns the options in the form that `command_options` has in the script."""
        options: dict[str, Any] = {
            "preset": self.preset,
            "arguments": dict(self.arguments),
            "settings": dict(self.settings),
            "key": self.key,
        }
        if self.log is not None:
            options["log"] = self.log
        if self.max_bandwidth is not None:
            options["max_bandwidth"] = self.max_bandwidth
        return options


def _parse_setting(text: str) -> tuple[str, Any]:
    """Parses the argument of `--set` into a name and a value.

    Example:
        >>> _parse_setting("density=0.02"), _parse_setting("outer-on=cpu")
        (('density', 0.02), ('outer_on', 'cpu'))
    """
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise ConfigError(f"--set {brief(text)}: write NAME=VALUE, such as --set late=2")
    try:
        return name.replace("-", "_"), json.loads(value)
    except ValueError:
        return name.replace("-", "_"), value


def _parse_steps(text: str) -> Any:
    """Parses the value of `--H`.

    Example:
        >>> _parse_steps("16"), _parse_steps("auto")
        (16, 'auto')
        >>> _parse_steps("((0, 8, 0, 0), (3, 8, 8, 10))")[1]
        (3, 8, 8, 10)
    """
    if text == "auto":
        return text
    try:
        H = int(text) if text.isdecimal() else ast.literal_eval(text)
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        H = None
    is_schedule = isinstance(H, tuple) and all(
        isinstance(row, tuple) and all(type(n) is int for n in row) for row in H
    )
    if not (is_schedule or (type(H) is int and H >= 1)):
        raise ConfigError(
            f"--H {brief(text)}: give a whole number of at least 1, auto, or in quotes a schedule "
            "that a run has logged"
        )
    return H


def _unique_options(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Returns the options as a dict; raises a ConfigError if a name has conflicting values."""
    options = dict(pairs)
    for name, value in pairs:
        if value is not options[name] and value != options[name]:
            raise ConfigError(
                f"{brief(name)} is given twice, as {brief(value)} and as {brief(options[name])}: "
                "leave one out"
            )
    return options


def _check_log(file: Path) -> None:
    """Raises a ConfigError if the log cannot be written, or would replace another kind of file."""
    check_writable(file)
    try:
        if not file.is_file():
            return
        with file.open("r+b") as log_file:
            head = log_file.read(4096)
    except OSError as error:
        raise ConfigError(f"--log {brief(str(file))}: {error.strerror}") from None
    if head and not re.match(r'\s*\{.*"event"', to_text(head, "replace")):
        raise ConfigError(
            f"--log {file} is not a thinwire log, and would be overwritten: name another file"
        )


def _parse_bandwidth(text: str) -> float:
    """Parses `--max-bandwidth` into bits per second."""
    limit = rate_or_volume(text)
    if limit < MIN_BANDWIDTH:
        raise ConfigError(
            f"--max-bandwidth {brief(text)} is {format_rate(limit)}, which leaves no room for more "
            f"than heartbeats; give at least {format_rate(MIN_BANDWIDTH)}"
        )
    return limit
