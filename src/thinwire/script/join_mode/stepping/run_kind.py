"""Finds out which kind of steps a run takes. That never changes once the run has begun.

The command of the run's first machine decides. If it asks for local steps, that machine says so in
the store before it trains. Later machines follow that, and later starts find the stored rounds.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from torch.optim import Optimizer

from thinwire.coordination.machine.inputs import read_files
from thinwire.coordination.membership.peers import partners
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of
from thinwire.script.join_mode.optimizers.registry import OptimizerRegistry, make_arrival
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.script.join_mode.process.store import of_first_rank, training_driver
from thinwire.script.join_mode.requested import has_listener, why_command_is_local
from thinwire.script.join_mode.synchronous.support import refuse_if_asked
from thinwire.sync.common.memory import load_host_kernels
from thinwire.sync.membership.meeting import HAS_ROUNDS, declare_local, read_why_local
from thinwire.sync.state.states import stored_states

NO_LISTENER = "a bucket or a folder needs several requests for each exchange"


class RunKind(NamedTuple):
    """Whether a run takes local steps, and why. There is no reason if it shards its data."""

    is_local: bool
    reason: str = ""


def find_kind(
    registry: OptimizerRegistry, optimizer: Optimizer, number: int, why_unsupported: str
) -> RunKind:
    """Returns the run's kind of steps. All ranks must call it together.

    Args:
        registry: the optimizers of this process.
        optimizer: the first optimizer that steps.
        number: the optimizer's number in the script.
        why_unsupported: why the optimizer cannot take synchronous steps; "" if it can.
    """
    data = registry.data
    if not data.is_elastic:  # The machines agree on a plan, which may shard the data.
        data.training_begins()
        if not data.division.splits_steps:
            return RunKind(is_local=True)
    if not has_listener():
        reason = NO_LISTENER
    elif registry.reporter is None:
        reason = why_command_is_local()
    elif data.policy.is_trial and why_unsupported:  # A plan times any steps that it can.
        reason = why_unsupported
    else:
        reason = of_first_rank(partial(why_run_is_local, optimizer, number), *own_ranks())
    if reason:
        refuse_if_asked(reason)
    return RunKind(bool(reason), reason)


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
    if arrival.identity.machine:
        read_files()  # The kernels' files are no inputs of the script.
        load_host_kernels(params_of(optimizer))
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
