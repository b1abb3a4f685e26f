"""`thinwire plan --speeds` plans time-based rounds for machines of different speeds."""

from __future__ import annotations

import textwrap
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from rich.console import Console

from thinwire.base import units
from thinwire.errors import ConfigError

if TYPE_CHECKING:
    from thinwire.local_steps.simulate.plan import Cost, Job


def parsed(text: str, alone: bool = True) -> tuple[float, ...]:
    """Parses the value of `--speeds`.

    Args:
        text: the comma-separated relative speeds.
        alone: whether each worker is a separate machine with a single rank.

    Raises:
        ConfigError: a speed is not a number from 0.001 to 1000, or `alone` is False.

    Example:
        >>> parsed("1,2,8")
        (1.0, 2.0, 8.0)
    """
    try:
        speeds = tuple(float(each) for each in text.split(","))
    except ValueError:
        speeds = ()
    if not speeds or not all(1e-3 <= speed <= 1e3 for speed in speeds):
        raise ConfigError(
            f"--speeds {text}: write the machines' relative speeds, such as 1,2,8; the list "
            "repeats if there are more workers"
        )
    if not alone:
        raise ConfigError(
            f"--speeds {text} is for separate machines with one GPU each; leave out --cores and "
            "--shards"
        )
    return speeds


@dataclass(frozen=True)
class TimedPlan:
    """The forecast for time-based rounds on machines of different speeds.

    Args:
        speeds: the relative speeds of the machines.
        seconds: the `seconds` argument of `Timed`.
        at_most: the `at_most` argument of `Timed`.
        steps: the number of local steps per round for a machine of each speed.
        busy: the fraction of time that the machines spend computing.
        equal: the value of `busy` if all machines took the same number of steps.
    """

    speeds: tuple[float, ...]
    seconds: float
    at_most: int
    steps: tuple[int, ...]
    busy: float
    equal: float

    @property
    def code(self) -> str:
        """The code to pass as `H`."""
        most = "" if self.at_most == 512 else f", at_most={self.at_most}"
        return f"tw.Timed(seconds={self.seconds:g}{most})"


def timed_plan(cost: Cost, H: int, job: Job, speeds: tuple[float, ...]) -> TimedPlan | None:
    """Returns a plan for the given speeds from two simulated rounds; None without speeds.

    Args:
        cost: the cost of the recommended method.
        H: the number of local steps per round for a machine of speed 1.
        job: the job to plan.
        speeds: the relative speeds of the machines.

    Raises:
        ConfigError: the method has a round at every step.
    """
    if not speeds:
        return None
    if not cost.option.chooses_H:
        raise ConfigError(
            f"--speeds: the link is so fast that {cost.option.name} is best, where all machines "
            "communicate at every step; leave out --speeds"
        )
    from thinwire.algorithm.exchange.traffic import Sizes
    from thinwire.base.schedules import Timed
    from thinwire.local_steps.simulate.run import Method, run_sizes
    from thinwire.local_steps.simulate.virtual_time import Compute

    # With two digits, a machine of speed 1 could end its steps half a step before the others.
    seconds = float(f"{H * job.step:.3g}")
    at_most = max(512, round(seconds / job.step * max(speeds)))
    timed = Timed(seconds=seconds, at_most=at_most)
    compute = Compute(job.step, speeds=speeds)
    coding = job.coding.get(cost.option.name)
    sizes = Sizes(cost.option.settled["compressor"], job.params)
    if coding is not None:
        compute = coding.on(compute, sizes)
    links = [replace(job.link, latency=job.link.latency + job.message)] * job.workers
    shares = []
    for each in (timed, H):
        # A simulation counts compression as busy time, but a plan does not.
        steps = [compute.steps_of_round(each, 0, rank, 0) for rank in range(job.workers)]
        took = run_sizes(Method(cost.option.preset["exchange"], sizes, each), links, 1, compute)
        computed = sum(compute.steps(rank, 0, n) for rank, n in enumerate(steps))
        shares.append(computed / (job.workers * (took.now + cost.evening)))
    each_speed = tuple(compute.steps_of_round(timed, 0, r, 0) for r in range(len(speeds)))
    return TimedPlan(speeds, seconds, at_most, each_speed, *shares)


def show_timed(found: TimedPlan, H: int, code: str) -> None:
    """Prints the plan for machines of different speeds.

    Args:
        found: the plan.
        H: the number of local steps per round for a machine of speed 1.
        code: the lines of code for the user to copy.
    """
    taken = ", ".join(f"{n} at speed {s:g}" for n, s in zip(found.steps, found.speeds, strict=True))
    text = (
        f"Your machines differ in speed. With H = {H} for all they would compute "
        f"{found.equal:.0%} of the time. With rounds by the clock, every "
        f"{units.format_seconds(found.seconds)}, they compute {found.busy:.0%} of it, "
        "and take these "
        f"steps in a round: {taken}."
    )
    console = Console(highlight=False)
    console.print(textwrap.fill(text, 78))
    console.print(f"\n{textwrap.indent(code, '    ')}\n", markup=False, soft_wrap=True)
