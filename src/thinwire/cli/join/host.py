"""The launcher's interfaces to the operating system. The simulator implements them, too.

The modules that make the launcher's decisions, such as launcher.py, start commands and open ports
only through these interfaces. So tests can run them without real processes or sockets.
The real implementations are in machine.py (`Host`, `Command`), serving.py (`Port`), peer_port.py
(`PeerPort`) and cli/hosts/members.py (`OtherMachines`).
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol

from thinwire.base.store import Store
from thinwire.cli.join.registry import DataOptions, Numbering
from thinwire.coordination.machine.channel import Channel

RunProgress = Literal["unfinished", "finished", "finished job"]
"""How far a run is. A *job* is a command with --restart, which a scheduler may start again."""


class Claim(NamedTuple):
    """A machine's right to its number in a run. It is saved, so that a restart keeps the number.

    Args:
        machine: the number.
        start: how often a machine has started with this number. Of two claims, the higher wins.
        is_of_host: False if another computer has saved the claim, as on a cloned or shared disk.
    """

    machine: int
    start: int
    is_of_host: bool = True


@dataclass(frozen=True)
class Admission:
    """The information that the launcher passes to one start of the command.

    Args:
        seed: the random number that identifies the run.
        incarnation: a random number that identifies this start.
        has_changed: whether the command differs from the one this machine last trained with.
        has_trained: whether this machine has trained in the run before.
        has_local_steps: whether the run is known to take local steps.
        machine: this machine's number.
        machines, numbering, data: the run's size, numbering scheme and data options, as chosen by
            its first machine.
    """

    seed: int
    incarnation: int
    has_changed: bool
    has_trained: bool
    has_local_steps: bool
    machine: int
    machines: int
    numbering: Numbering
    data: DataOptions


class Command(Protocol):
    """One start of the machine's command. Any thread may signal it."""

    @property
    def channel(self) -> Channel:
        """The channel between the command and the launcher."""

    @property
    def last_line(self) -> str:
        """The message about the results of a command that has ended, or "" if there is none."""

    @property
    def stopped_by(self) -> int:
        """The last stop signal that the launcher received while the command ran, or 0."""

    def run(self, admission: Admission) -> int:
        """Runs the command and returns its exit code, which is negative if a signal ended it.

        Raises:
            ConfigError: the command cannot be started.
        """

    def signal(self, number: int) -> None:
        """Sends a signal to the command."""

    def kill(self) -> None:
        """Kills all of the command's processes at once."""

    def training_has_failed(self) -> bool:
        """Returns whether a training process has exited with an error."""

    def has_died(self, process: int) -> bool:
        """Returns whether the process with this PID has ended; False in the first call for it."""

    def inputs(self) -> bytes:
        """Returns a record of the user's files that the command has read before it trained."""

    def error(self) -> str:
        """Returns the error that ended the command, with secrets redacted; "" if there is none."""


class Host(Protocol):
    """The machine on which a launcher runs."""

    @property
    def status_interval(self) -> float:
        """Seconds between two reads of the script's status."""

    def command_checksum(self, seed: int) -> int:
        """Returns a positive checksum that changes when the command changes."""

    def earlier_checksum(self, seed: int) -> int:
        """Returns the checksum that earlier releases stored for the same command."""

    def changed_input(self, record: bytes, progress: RunProgress) -> str:
        """Describes a file that has changed since `Command.inputs` returned a record; or ""."""

    def claims(self, seed: int) -> list[Claim]:
        """Returns the claims saved on this host's disk for the run with this seed."""

    def remember(self, seed: int, claim: Claim) -> None:
        """Saves a claim to this host's disk."""

    def new_command(self) -> AbstractContextManager[Command]:
        """Prepares a start of the command, and cleans up after it."""


class Port(Protocol):
    """A listener's open port. A *successor* process may keep it open after the launcher exits."""

    def has_folder(self) -> bool:
        """Returns whether the run's folder, which the listener serves, still exists."""

    def successor_may_serve(self) -> bool:
        """Returns whether a successor may keep the port; False once a new launcher wants it."""

    def hand_over(self, machines: list[int]) -> None:
        """Starts a successor process that keeps serving these machines."""


class OpenPort(NamedTuple):
    """The addresses of a peer port, each as HOST:PORT, or "" if the port is not open there.

    Args:
        own: the address that this machine's processes use.
        announced: the address that other machines use.
    """

    own: str = ""
    announced: str = ""


class PeerPort(Protocol):
    """The port of a machine that is not the listener. It also opens clients of other ports.

    It serves a folder of this machine, through which others can reach it directly, and which can
    stand in for a lost listener. Each start calls `assign`, then `open` or `announce` as needed,
    and the launcher's end calls `close`.
    """

    def assign(self, seed: int, machine: int) -> None:
        """Chooses the port's folder. It must be called first, and again for each start.

        Raises:
            ConfigError: the port that the user has chosen cannot be opened.
        """

    def announce(self, is_needed: bool) -> OpenPort:
        """Opens the port to other machines if that is needed and allowed; returns its addresses.

        A port that is open follows this machine to a new address.
        """

    def withdraw(self) -> OpenPort:
        """Closes the port to other machines for good, and returns its addresses."""

    def open(self) -> OpenPort:
        """Opens the port at least to this machine; raises a ConfigError if that fails."""

    def store(self) -> Store:
        """Returns the folder that the port serves."""

    def connect(self, target: str) -> Store:
        """Returns a new client of the port at this HOST:PORT."""

    def remember(self, deputies: list[str]) -> None:
        """Saves the ports that may serve the run, for other commands on this machine."""

    def close(self, keeps_states: bool) -> None:
        """Closes the port, and removes its folder unless it holds training states to keep."""


class OtherMachines(Protocol):
    """The machines that a listener starts and stops itself, as with `--hosts`."""

    def beside(self, command: Command) -> AbstractContextManager[None]:
        """Starts them, unless they were started before. The listener's command runs in the block.

        Raises:
            ConfigError: none of them can train, so the listener's command was stopped.
        """

    def interrupt(self) -> None:
        """Passes on a stop signal. A signal handler calls this."""

    def end(self, has_finished: bool) -> None:
        """Returns when they have ended. Unless the run has finished, it stops them."""
