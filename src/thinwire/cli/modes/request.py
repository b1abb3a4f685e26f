"""The command line of `thinwire run`, as every mode receives it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from thinwire.cli.hosts.ssh import HostOptions
from thinwire.cli.script_options import ScriptOptions


@dataclass(frozen=True, kw_only=True)
class RunRequest:
    """What the user has asked `thinwire run` to do.

    `script` and `hosts` are parsed. Each other field is the parameter of that name in cli/run.py,
    as the user has given it.

    Args:
        command: the training command.
        script: the options that reach the script in every mode.
        hosts: the values of `--hosts`, `--send` and `--env`.
    """

    command: list[str]
    script: ScriptOptions
    hosts: HostOptions
    listen: str | None
    join: str | None
    machines: int | None
    fresh: bool
    continues: bool
    sync: str | None
    batch: str | None
    own_data: bool
    restart: bool
    machine: str | None
    speed: float | None
    key: Path | None
    min_bits: float | None
    peer_port: str | None
    no_peer_port: bool
    H: str | None
    values: Sequence[str]

    @property
    def selects_join_mode(self) -> bool:
        """Whether an option selects join mode for a command that does not run as a job."""
        flags = (
            self.hosts.names, self.own_data, self.restart, self.fresh, self.continues,
            self.no_peer_port,
        )  # fmt: skip
        values = (
            self.join, self.listen, self.machine, self.machines, self.speed, self.batch,
            self.peer_port,
        )  # fmt: skip
        return any(flags) or any(value is not None for value in values)
