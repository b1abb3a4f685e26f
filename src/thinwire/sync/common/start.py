"""Creates a machine's `Stepper`, for an unchanged script and for `tw.connect` alike."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from torch import Tensor

from thinwire.base.traffic import Traffic
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.membership.status import StatusTracker
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.store.driver import Driver
from thinwire.sync.common.estimator import StepEstimator
from thinwire.sync.common.options import MachineOptions
from thinwire.sync.membership.member import Setup
from thinwire.sync.state.replica import Replica
from thinwire.sync.stepper.stepper import Caller, Stepper, StepperOptions


class LoopStart(NamedTuple):
    """A training loop that is about to take its first step.

    Args:
        caller, replica: answer the stepper's questions about the loop and its state.
        estimator: has the loop's gradient means and its step times.
        params: the tensors that it trains.
        plans: the plans that it has followed so far.
        data_advice: what the user should do if the machines read different batches.
        folder: the training's folder in the run's store.
        has_own_loop: whether the program calls `tw.connect`.
    """

    caller: Caller
    replica: Replica
    estimator: StepEstimator
    params: Sequence[Tensor]
    plans: Sequence[Plan]
    data_advice: str
    folder: str = ""
    has_own_loop: bool = False


def open_stepper(
    start: LoopStart,
    options: MachineOptions,
    channel: Channel,
    driver: Driver,
    traffic: Traffic,
    tracker: StatusTracker,
) -> Stepper:
    """Returns the stepper of a loop.

    Args:
        start: the loop.
        options: the options from this machine's launcher.
        channel: the channel to that launcher.
        driver: reaches the run's store.
        traffic: counts the bytes to and from other machines.
        tracker: keeps the status for the launcher.
    """
    setup = Setup(
        identity=options.identity,
        channel=channel,
        driver=driver,
        network=options.network(traffic, channel),
        replica=start.replica,
        has_own_loop=start.has_own_loop,
        keeps_machines=options.keeps_machines,
        min_bits=options.min_bits,
        kept_states=options.kept_states(start.folder),
    )
    estimator = start.estimator
    stepper_options = StepperOptions(
        device=estimator.device,
        data_advice=start.data_advice,
        open_disk=partial(options.open_disk, start.folder),
        speed=options.speed,
        log=options.step_log(sum(p.numel() for p in start.params)),
        averages_statistics=options.settings.get("buffers") != "local",
        ends_at_signal=not start.has_own_loop,
    )
    return Stepper(
        setup, start.plans, start.caller, estimator.means, estimator.times, tracker, stepper_options
    )
