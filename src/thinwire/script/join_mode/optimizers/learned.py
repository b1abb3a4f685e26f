"""Reads and writes the training state other than weights, for a machine that joins late.

A schedule that follows the step needs no transfer, since the newcomer runs through the steps.

*Learned* state is state that depends on past metrics, such as a plateau scheduler's patience.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from thinwire.base import tensor_file
from thinwire.base.heap import objects_of
from thinwire.script.join_mode.watch.fit import Fit
from thinwire.script.loads import ROUNDS_STATE_KEY
from thinwire.sync.common.entries import load_optimizer, set_option
from thinwire.trainers.hooked import innermost

OWN_KEYS = ("params", "param_names", "lr", "initial_lr")
"""The keys of a parameter group that keep their local values when a state is loaded.

A script that runs through missed steps computes its next learning rate from its own previous rate.
"""
Learned = dict[str, Any]
"""The result of `read_learned`: plain data and tensors, in the form in which they are stored."""


def read_learned(optimizer: Optimizer, fit: Fit | None) -> Learned:
    """Returns the learning rates, and the state of the schedulers and the trainer's callbacks."""
    by_metric, by_step = _find_schedulers(optimizer)
    learned: Learned = {"schedulers": [scheduler.state_dict() for scheduler in by_metric]}
    # Rates that follow only a step schedule are left out, since the newcomer computes them.
    if by_metric or not by_step:
        rates = (group.get("lr") for group in optimizer.param_groups)
        learned["rates"] = [None if rate is None else float(rate) for rate in rates]
    if fit is not None:
        learned["trainer"] = fit.state.read()
    return {name: value for name, value in learned.items() if tensor_file.is_plain(value)}


def write_learned(optimizer: Optimizer, fit: Fit | None, learned: Learned) -> None:
    """Loads the state that `read_learned` has returned on another machine."""
    by_metric, _ = _find_schedulers(optimizer)
    for scheduler, state in zip(by_metric, learned.get("schedulers", ()), strict=False):
        scheduler.load_state_dict(state)
    set_rates(optimizer, learned.get("rates", ()))
    if fit is not None and "trainer" in learned:
        fit.state.write(learned["trainer"])


def _find_schedulers(optimizer: Optimizer) -> tuple[list[Any], list[Any]]:
    """Returns an optimizer's schedulers in two lists: those that follow a metric, and the rest."""
    candidates = objects_of(LRScheduler, optimizer)
    schedulers = [s for s in candidates if innermost(getattr(s, "optimizer", None)) is optimizer]  # type: ignore[arg-type]
    by_metric = [scheduler for scheduler in schedulers if hasattr(scheduler, "patience")]
    return by_metric, [scheduler for scheduler in schedulers if scheduler not in by_metric]


def set_rates(optimizer: Optimizer, rates: Sequence[float | None]) -> None:
    """Sets the learning rate of each parameter group that has one."""
    for group, rate in zip(optimizer.param_groups, rates, strict=False):
        current_rate = group.get("lr")
        if rate is not None and current_rate is not None and float(current_rate) != rate:
            set_option(group, "lr", rate)


def state_of(optimizer: Optimizer) -> dict[str, Any]:
    """Returns an optimizer's `state_dict`, without the script's position."""
    return {key: value for key, value in optimizer.state_dict().items() if key != ROUNDS_STATE_KEY}


def load_state(
    optimizer: Optimizer, states: Mapping[Any, Any], rest: Mapping[str, Any], casts: bool = False
) -> None:
    """Like `load_optimizer`, but the optimizer keeps its groups and their learning rates."""
    groups = optimizer.param_groups
    load_optimizer(optimizer, states, rest, casts)
    # Schedulers and trainers may hold the groups themselves.
    for group, loaded in zip(groups, optimizer.param_groups, strict=True):
        group.update({key: value for key, value in loaded.items() if key not in OWN_KEYS})
    optimizer.param_groups = groups
