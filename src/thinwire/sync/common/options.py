"""The options that a launcher passes to the training process of its machine."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from thinwire.base.encryption import read_key_file
from thinwire.base.traffic import Traffic
from thinwire.coordination.machine.identity import MachineId
from thinwire.errors import ConfigError
from thinwire.sync.common.step_log import StepLog
from thinwire.transport.listener.address import SCHEME, Address
from thinwire.transport.peers.dialer import Dialer
from thinwire.transport.peers.tcp import TcpNetwork


@dataclass(frozen=True)
class MachineOptions:
    """The options of a machine that reaches its run through a listener.

    Args:
        identity: this machine's number and incarnation.
        listener: the listener's address.
        key: the run's key file.
        channel: the folder that the training process shares with its launcher.
        seed: the run's random seed.
        speed, max_bandwidth, log, peer_port: the options of `thinwire run` with these names.
        settings: the values given with `--set`.
        keeps_machines: whether the command has `--sync`, so that no machine is dropped for speed.
        min_bits: the value of `--min-bits`; 0 without one.
    """

    identity: MachineId
    listener: Address
    key: Path
    channel: Path
    seed: int
    speed: float
    max_bandwidth: float | None
    log: str | None
    peer_port: bool
    settings: Mapping[str, object]
    keeps_machines: bool
    min_bits: float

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
            peer_port=join.get("peer_port", True),
            settings=options.get("settings", {}),
            keeps_machines=bool(join.get("sync")),
            min_bits=join.get("min_bits") or 0.0,
        )

    def step_log(self, parameters: int) -> StepLog | None:
        """Returns the writer of the `--log` file, if any. `parameters` counts trained elements."""
        return StepLog(Path(self.log), parameters) if self.log else None

    def network(self, traffic: Traffic) -> TcpNetwork:
        """Returns the network that connects this process to the other machines' processes."""
        key = read_key_file(self.key)
        dialer = Dialer(self.listener, key, self.identity.listens, self.peer_port)
        return TcpNetwork(dialer, traffic)


def check_command(options: Mapping[str, Any]) -> None:
    """Raises a ConfigError if these options of `thinwire run` do not go with `connect`."""
    join = options.get("join", {})
    if not (join.get("where", "").startswith(SCHEME) and Path(join["launcher"]).is_dir()):
        raise ConfigError(
            "a program that calls connect() needs `thinwire run` on its own machine, with --listen "
            "PORT or with an invitation"
        )
    settings = sorted(options["settings"].keys() - {"outer_on", "buffers"})
    refused = {
        "--sync updates": join["sync"] == "updates",
        "--H, --preset and its arguments": options["preset"] or options["arguments"],
        "--own-data": join["own_data"],
        "--batch keep": join["awaits_all"] and join["batch"] == "keep",
    } | {f"--set {name}": True for name in settings}
    for option in filter(refused.get, refused):
        raise ConfigError(f"connect() takes only synchronous steps, so leave out {option}")
