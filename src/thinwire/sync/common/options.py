"""The options that a launcher passes to the training process of its machine.

The *launcher* is the process of `thinwire run`, and the *listener* is the machine that serves the
run's store. A machine's *peer port* is the port at which the other machines call it. While the
listener does not answer, one machine is its *deputy*: it serves the store at its peer port, from a
folder on its own disk.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from thinwire.base.encryption import read_key_file
from thinwire.base.files import make_folder
from thinwire.base.store import open_store
from thinwire.base.traffic import Traffic
from thinwire.coordination.machine.channel import NO_PEER_PORT, Channel, FolderChannel
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ConfigError
from thinwire.sync.common.step_log import StepLog
from thinwire.transport.listener.address import SCHEME, Address
from thinwire.transport.peers.dialer import Dialer, Ports
from thinwire.transport.peers.tcp import TcpNetwork


@dataclass(frozen=True)
class MachineOptions:
    """The options of a machine that reaches its run through a listener.

    Args:
        identity: this machine's number, and its incarnation, which each restart changes.
        listener: the listener's address.
        key: the run's key file.
        channel: the folder that the training process shares with its launcher.
        seed: the run's random seed.
        speed, max_bandwidth, log: the options of `thinwire run` with these names.
        settings: the values given with `--set`.
        keeps_machines: whether every machine stays in the run, even one that slows it down. This is
            so if the command has `--sync`.
        min_bits: the value of `--min-bits`; 0 without one.
        disk: this machine's own folder for training states: the run's folder on the listener, and
            that of the peer port elsewhere.
        has_kept_states: whether an earlier start has left states in a peer port's folder.
    """

    identity: MachineId
    listener: Address
    key: Path
    channel: Path
    seed: int
    speed: float
    max_bandwidth: float | None
    log: str | None
    settings: Mapping[str, object]
    keeps_machines: bool
    min_bits: float
    disk: str
    has_kept_states: bool

    @staticmethod
    def of(options: Mapping[str, Any]) -> MachineOptions:
        """Builds the options from the result of `command_options`."""
        join = options["join"]
        return MachineOptions(
            identity=MachineId.of(join),
            listener=Address.of(join["where"]),
            key=Path(options["key"]),
            channel=Path(join["launcher"]),
            seed=join["seed"],
            speed=join.get("speed") or 0.0,
            max_bandwidth=options.get("max_bandwidth"),
            log=options.get("log"),
            settings=options.get("settings", {}),
            keeps_machines=bool(join.get("sync")),
            min_bits=join.get("min_bits") or 0.0,
            disk=join.get("disk", ""),
            has_kept_states=join.get("has_kept_states", False),
        )

    def step_log(self, parameters: int) -> StepLog | None:
        """Returns the writer of the `--log` file, if any. `parameters` counts trained elements."""
        return StepLog(Path(self.log), parameters) if self.log else None

    def open_disk(self, folder: str = "") -> Driver:
        """Opens this machine's own folder for training states, which needs no listener.

        Args:
            folder: the training's folder in the run's store; "" for the command's first training.
        """
        store = open_store(f"{self.disk}{folder}", key=self.key)
        make_folder(Path(self.disk), 0o700)
        return Driver(store, timeout=0.0)

    def kept_states(self, folder: str = "") -> Driver | None:
        """Returns `open_disk` if an earlier start has left states there that the listener lacks."""
        return self.open_disk(folder) if self.has_kept_states else None

    def network(self, traffic: Traffic, channel: Channel) -> TcpNetwork:
        """Returns the network that connects this process to the other machines' processes."""

        def ports() -> Ports:
            view = channel.view()  # What the launcher currently knows of the run.
            local_ports = view.own_port, view.announced_port
            if view.deputy:  # The deputy's HOST:PORT, or "" while the listener serves the store.
                return Ports(Address.of(view.deputy), view.deputy == view.own_port, *local_ports)
            return Ports(self.listener, self.identity.listens, *local_ports)

        return TcpNetwork(Dialer(ports, read_key_file(self.key)), traffic)


def check_command(options: Mapping[str, Any]) -> None:
    """Raises a ConfigError if these options of `thinwire run` do not go with `connect`."""
    join = options.get("join", {})
    if not (join.get("where", "").startswith(SCHEME) and Path(join["launcher"]).is_dir()):
        raise ConfigError(
            "a program that calls connect() needs `thinwire run` on its own machine, with --listen "
            "PORT or with an invitation"
        )
    # Only two settings apply to synchronous steps: `outer_on` says whether thinwire's own tensors
    # are on the CPU or on the model's device, and `buffers` whether the model's buffers are shared.
    settings = sorted(options["settings"].keys() - {"outer_on", "buffers"})
    refused = {
        "--sync updates": join["sync"] == "updates",
        "--H, --preset and its arguments": options["preset"] or options["arguments"],
        "--own-data": join["own_data"],
        "--batch keep": join["awaits_all"] and join["batch"] == "keep",
    } | {f"--set {name}": True for name in settings}
    for option in filter(refused.get, refused):
        raise ConfigError(f"connect() takes only synchronous steps, so leave out {option}")


def restrict_peer_port(options: Mapping[str, Any], peer_port: bool | int | str) -> None:
    """Applies `connect`'s argument under `thinwire run`, whose launcher holds the peer port."""
    if not isinstance(peer_port, bool):
        raise ConfigError(
            f"connect() got peer_port={peer_port!r}, but under `thinwire run` the launcher "
            f"opens that port. Give it --peer-port {peer_port} instead"
        )
    if not peer_port:
        FolderChannel(Path(options["join"]["launcher"])).mark(NO_PEER_PORT)
