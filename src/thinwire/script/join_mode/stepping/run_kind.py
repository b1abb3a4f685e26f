"""Finds out which kind of steps a run takes. That never changes once the run has begun.

The command of the run's first machine decides. If it asks for local steps, that machine says so in
the store before it trains. Later machines follow that, and later starts find the stored rounds.
"""

from __future__ import annotations

from torch.optim import Optimizer

from thinwire.coordination.membership.peers import partners
from thinwire.errors import ConfigError
from thinwire.script.join_mode.optimizers.registry import make_arrival
from thinwire.script.join_mode.process.store import training_driver
from thinwire.script.join_mode.requested import why_command_is_local
from thinwire.sync.membership.meeting import HAS_ROUNDS, declare_local, read_why_local
from thinwire.sync.state.states import stored_states


def why_run_is_local(optimizer: Optimizer, number: int) -> str:
    """Returns why a run with a listener takes local steps; "" if it takes synchronous ones.

    A machine's first rank calls it at the first step of the optimizer with this number.

    Raises:
        ConfigError: the command asks for local steps, but the run has taken synchronous ones.
    """
    drive = training_driver().drive
    arrival = make_arrival(optimizer, number)
    asked = why_command_is_local()
    if drive(arrival.has_run()):
        return asked or drive(read_why_local()) or HAS_ROUNDS
    drive(arrival.await_first_machine())
    # Another machine declares local steps before it trains, so its heartbeat is read first.
    has_begun = bool(partners(arrival.channel.view().peers, arrival.folder))
    if declared := drive(read_why_local()):
        return asked or declared
    if not asked:
        return ""
    if has_begun or drive(stored_states()):
        raise ConfigError(
            f"{asked}, but this run takes synchronous steps. Leave that out. For a new run with "
            "local steps, give it on the first machine, together with --fresh"
        )
    drive(declare_local(asked))
    return asked
