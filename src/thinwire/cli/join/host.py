"""What the launcher's decisions need of the operating system. A simulator gives its own."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from thinwire.cli.join.registry import DataOptions, Numbering
from thinwire.coordination.machine.channel import Channel


class Claim(NamedTuple):
    """A machine's number, how often that was started, and whether this very host has had it."""

    machine: int
    start: int
    is_of_host: bool = True


@dataclass(frozen=True)
class Admission:
    """What the launcher tells one start of the command.

    Args:
        seed: the run's.
        incarnation: a random number that names this start.
        has_changed: whether the machine has last trained with another command.
        machine: its number.
        machines, numbering, data: the run's, as its first machine has chosen them.
    """

    seed: int
    incarnation: int
    has_changed: bool
    machine: int
    machines: int
    numbering: Numbering
    data: DataOptions


class Command(Protocol):
    """One start of the machine's command. Any thread may signal it."""

    @property
    def channel(self) -> Channel:
        """What it shares with the launcher."""

    @property
    def stopped_by(self) -> int:
        """The last signal to stop that the launcher has got while it ran; else 0."""

    def run(self, admission: Admission) -> int:
        """Returns its exit code, below zero for a signal.

        Raises:
            ConfigError: it cannot be started.
        """

    def signal(self, number: int) -> None:
        """Passes a signal on."""

    def kill(self) -> None:
        """Ends all its processes at once."""

    def training_has_failed(self) -> bool:
        """Returns whether a process that trained has ended with an error."""

    def error(self) -> str:
        """Returns the error with which it has ended, without secrets; "" if it has left none."""


class Host(Protocol):
    """The machine on which a launcher runs."""

    @property
    def status_interval(self) -> float:
        """Seconds between two reads of the script's status."""

    def command_checksum(self, seed: int) -> int:
        """Returns a number above 0 that changes with the command."""

    def earlier_checksum(self, seed: int) -> int:
        """Returns the one that earlier releases have stored for the same command."""

    def claims(self, seed: int) -> list[Claim]:
        """Returns those that its disk remembers of a run."""

    def remember(self, seed: int, claim: Claim) -> None:
        """Writes a claim to its disk."""

    def new_command(self) -> AbstractContextManager[Command]:
        """Prepares a start of the command, and cleans up after it."""


class Port(Protocol):
    """A listener's open port."""

    def has_folder(self) -> bool:
        """Returns whether the folder that it serves still exists."""

    def is_claimed(self) -> bool:
        """Returns False once a new launcher wants the port of a successor."""

    def hand_over(self, machines: list[int]) -> None:
        """Leaves a process behind that serves these machines."""
