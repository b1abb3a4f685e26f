"""Decides which epochs end with a closing round: a blocking round ahead of its time."""

from __future__ import annotations

from thinwire.base.command import command_options
from thinwire.base.schedules import H_at
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.worker.worker import Worker

MAX_COST = 0.02
"""The share of an epoch's time that its closing round may take."""
ROUND_SHARE = 0.5
"""The share of a run's time that its blocking rounds are assumed to take at most."""
SMALL_MODEL = 1 << 17
FREE_EPOCHS = 8
MIN_FREE_STEPS = 4
"""With at most `SMALL_MODEL` parameters, a round takes little more than a round trip. The first
epochs of such a model end with one, if they have at least so many steps."""


def is_affordable(steps: int, H: int, late: int) -> bool:
    """Returns whether an epoch of so many steps is long enough for a closing round.

    The cost follows from the schedule, and not from a clock. So all machines decide alike, and a
    run with a given schedule can be repeated bit for bit.

    Example:
        >>> is_affordable(200, H=8, late=0), is_affordable(199, 8, 0), is_affordable(200, 8, 8)
        (True, False, False)
    """
    # With overlap, it waits for the rest of the round that is on its way, and then for its own.
    return ROUND_SHARE * H + 1.5 * late <= MAX_COST * steps


def deserves_round(runner: RoundRunner, steps: int) -> bool:
    """Returns whether the epoch that ends now, after so many steps, gets a closing round."""
    worker = runner.worker
    is_small = worker.whole_spans.d <= SMALL_MODEL
    if is_small and steps >= MIN_FREE_STEPS and runner.position <= FREE_EPOCHS * steps:
        return True
    H = H_at(worker.settings.H, runner.begun // worker.settings.fragments)
    return is_affordable(steps, H, runner.pacer.late_at(runner.begun))


def has_common_steps(worker: Worker) -> bool:
    """Returns whether all workers begin each round at the same step, and end it with one model."""
    return worker.members.fixed and worker.settings.in_step and not worker.settings.timed


def trainer_closes_epoch(runner: RoundRunner, steps: int) -> bool:
    """Like `deserves_round`, for a plug-in. Without `thinwire run`, its rounds keep their times."""
    worker = runner.worker
    is_needed = bool(command_options()) and worker.ahead and has_common_steps(worker)
    return is_needed and deserves_round(runner, steps)
