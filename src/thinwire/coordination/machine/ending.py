"""Keeps a late machine from training a finished run again."""

from __future__ import annotations

from collections.abc import Mapping

from thinwire.coordination.machine.channel import Peer
from thinwire.errors import ConfigError


def refuse_after_end(peers: Mapping[int, Peer], reports_steps: bool = True) -> None:
    """Raises a ConfigError if a machine without the run's model would repeat a finished run.

    Args:
        peers: the heartbeats of the other machines.
        reports_steps: False for a script whose heartbeats need not show that it has trained.
    """
    for machine, peer in peers.items():
        if peer.state == "finished" and (peer.first_step >= 0 or not reports_steps):
            raise ConfigError(
                f"this machine has come too late: machine {machine} has finished the training "
                "in the meantime. Take the model that its script has saved"
            )
