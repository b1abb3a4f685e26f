"""What a simulated run consists of, and how a seed chooses one."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Literal, get_args

from thinwire.base.units import format_seconds
from thinwire.cli.join.options import MAX_ELASTIC_MACHINES

FaultKind = Literal[
    "kill", "crash", "SIGTERM", "pause", "hang", "slow steps", "slow link", "empty disk",
    "lost listener", "failed call", "outage", "lost folder", "deadlock", "departure", "partition",
    "split",
]  # fmt: skip
"""
kill            the machine loses its power, and returns with its disk
crash           only its script dies; the launcher reports that
SIGTERM         the script may save; the machine returns with its disk
pause           all its processes and its link stand still
hang            its script stands still in a step, while the launcher sends heartbeats
deadlock        the same, until the script is killed
slow steps      its steps take five times as long
slow link       its link carries a fifth
empty disk      another machine takes its place
lost listener   the same for the listener, whose folder is the store
failed call     one store call fails, before or after its effect
outage          all its store calls fail
lost folder     a shared folder is emptied, and this machine's disk with it; no seed draws this
departure       it loses its power, and never returns
partition       it cannot reach the store; if it is the listener, no other machine can
split           it and some others reach only each other, and no connection is reset
"""


@dataclass(frozen=True)
class Fault:
    """What happens to one machine, between two of its store calls.

    Args:
        kind: see `FaultKind`.
        machine: its number.
        step: the fault is armed when the machine's script has taken so many steps.
        calls: it strikes after so many further calls.
        counts: which calls count: the "writes" or "all" of the script, or the "launcher"'s.
        is_after: whether the last of them has had its effect.
        seconds: for how long the machine is away, or the trouble lasts.
        is_silent: whether a machine that loses its power resets no connection.
        others: the machines on its side of a split.
    """

    kind: FaultKind
    machine: int
    step: int
    calls: int = 0
    counts: Literal["writes", "all", "launcher"] = "launcher"
    is_after: bool = False
    seconds: float = 2.0
    is_silent: bool = False
    others: tuple[int, ...] = ()


@dataclass(frozen=True)
class BadSpells:
    """Every so many seconds, a link is for some seconds slower by a factor."""

    every: float
    seconds: float
    slowdown: float


@dataclass(frozen=True)
class Hardware:
    """One machine: its link in Mbit/s, its one-way latency, and the seconds of its work.

    Args:
        bad_spells: of its link.
        rounding: with synchronous steps, the relative error of its optimizer.
        overflows_every: so many of those steps, as in float16; 0 for never.
        host_seconds: that each exchange adds, since its GPU has no room for the buffers.
        is_reachable: False behind NAT.
    """

    mbit: float
    step_seconds: float
    latency: float = 0.005
    starts_at: float = 0.0
    load_seconds: float = 5.0
    coding_seconds: float = 0.0
    warm_up_seconds: float = 0.0
    bad_spells: BadSpells | None = None
    rounding: float = 0.0
    overflows_every: int = 0
    host_seconds: float = 0.0
    is_reachable: bool = True


@dataclass(frozen=True)
class Scenario:
    """A run.

    Args:
        parameters: how many train in the model that the small one stands for.
        machines: their hardware.
        steps: that each takes.
        listener: the machine that listens; None for a bucket.
        faults: what goes wrong.
        frozen: frozen parameters for each one that trains.
        dtype: of the weights.
        same_weights: whether all scripts begin with the same weights.
        same_frozen: the same for the frozen ones.
        H: as `--H` takes it.
        save_every: steps between two checkpoints of a script; 0 for none.
        handles_sigterm: whether a script then saves and exits; else it dies.
        status_interval: seconds between two looks of a launcher. The real 0.1 is slow to simulate.
        restarts: whether the launchers have `--restart`.
        straggler: a machine with the smallest share of the steps, whose slow spells are extreme.
        window: the micro-batches or samples of a step, if the machines split them; else 0.
        epoch: the batches of the script's loader; 0 without one. Unless steps are split, it is
            sharded, and the script takes as many epochs as equal machines need for `steps`.
        is_elastic: whether they are started without numbers.
        sync: as `--sync`; "auto" stands for the default, synchronous steps that may drop machines.
        min_bits: as `--min-bits`; 0 without that option.
        tolerated_bits: fewer bits harm the job.
        warm_up_seconds: by which a first step overstates the time of the others.
        may_drop: whether a run with local steps may drop machines, as in a bucket.
        swaps_notes: whether scripts with synchronous steps ask each other for numbers amid some.
        free_bytes: on the listener's disk; None for plenty.
        seed: of the random numbers that processes draw.
    """

    parameters: float
    machines: tuple[Hardware, ...]
    steps: int
    listener: int | None = 0
    faults: tuple[Fault, ...] = ()
    frozen: int = 0
    dtype: str = "float32"
    same_weights: bool = True
    same_frozen: bool = True
    H: int | str = "auto"
    save_every: int = 0
    handles_sigterm: bool = True
    status_interval: float = 2.0
    restarts: bool = False
    straggler: int | None = None
    window: int = 0
    epoch: int = 0
    is_elastic: bool = False
    sync: Literal["updates", "gradients", "auto"] = "updates"
    min_bits: float = 0.0
    may_drop: bool = False
    swaps_notes: bool = False
    free_bytes: float | None = None
    seed: int = 0
    tolerated_bits: float = 0.5
    warm_up_seconds: float = 0.0

    @property
    def numbers(self) -> int:
        """How many machines the run can have."""
        return MAX_ELASTIC_MACHINES if self.is_elastic else len(self.machines)

    @property
    def epochs(self) -> int:
        """Those of a sharded loader."""
        return max(1, round(self.steps * len(self.machines) / self.epoch))

    def crossing_seconds(self) -> float:
        """Returns how long the trained parameters take on the slowest link, in float32."""
        return 32 * self.parameters / (1e6 * min(each.mbit for each in self.machines))

    def __str__(self) -> str:
        store = "a bucket" if self.listener is None else f"a listener on machine {self.listener}"
        crossing = format_seconds(self.crossing_seconds())
        lines = [
            f"{self.parameters / 1e6:,.0f} M parameters in {self.dtype}, which cross a link in "
            f"{crossing}; {self.steps} steps, H={self.H}, through {store}"
        ]
        lines += [f"machine {number}: {each}" for number, each in enumerate(self.machines)]
        return "\n".join([*lines, *map(str, self.faults)])


QUICK_SEEDS = 100
"""So many seeds together have every kind of fault. Each has its own test."""
CROSSING_SECONDS = (0.3, 3.0, 3.0, 30.0, 30.0, 300.0)
"""About how long a seed's model takes on the slowest link; 1 B parameters at 100 Mbit/s: 320."""


def from_seed(seed: int) -> Scenario:
    """Returns the scenario of a seed. Some have a loader and unequal speeds, some `--restart`."""
    scenario = replace(_drawn(seed), restarts=seed % 4 == 2)
    if seed % 16 == 2:
        machine = seed // 16 % len(scenario.machines)
        deadlock = Fault("deadlock", machine, step=scenario.steps // 2, counts="all")
        scenario = replace(scenario, faults=(*scenario.faults, deadlock))
    if _has_loader(seed):
        draw = random.Random(f"loader {seed}")
        machines = (
            replace(each, step_seconds=each.step_seconds * draw.choice((1, 1, 2, 3)))
            for each in scenario.machines
        )
        epoch = len(scenario.machines) * scenario.steps // draw.choice((1, 2, 3))
        scenario = replace(scenario, machines=tuple(machines), epoch=epoch)
    return scenario


def _has_loader(seed: int) -> bool:
    return seed % 10 in (3, 4)


def elastic_from_seed(seed: int) -> Scenario:
    """Returns a run with split steps, whose machines come late, leave for good, or are cut off."""
    draw = random.Random(f"elastic {seed}")
    drawn = _drawn(seed)
    steps = drawn.steps + 24
    # Its steps are long enough for a partition to end amid the run.
    slowdown = draw.choice((1, 1, 2))
    duration = slowdown * steps * drawn.machines[0].step_seconds
    machines = [
        replace(
            each,
            step_seconds=slowdown * each.step_seconds * draw.choice((1, 1, 1, 3)),
            starts_at=round(draw.choice((0, 0.5, 0.5)) * draw.random() * duration, 1) if n else 0,
            mbit=each.mbit * max(1, drawn.crossing_seconds() / 30),
        )
        for n, each in enumerate(drawn.machines)
    ]
    scenario = replace(
        drawn,
        machines=tuple(machines),
        steps=steps,
        listener=None if drawn.listener is None else 0,
        same_frozen=True,
        window=draw.choice((4, 5, 8)),
        is_elastic=seed % 8 > 0,
        epoch=11 + seed % 17 if _has_loader(seed) else 0,
    )
    faults = [_fault(draw, scenario) for _ in range(draw.choice((0, 0, 1, 1, 2)))]
    for kind, seconds in (("departure", 0.0), ("partition", 120 + draw.random() * duration / 2)):
        if draw.random() < 0.4:
            other = _fault(draw, scenario)
            step = draw.randrange(steps)
            faults.append(replace(other, kind=kind, step=step, seconds=round(seconds)))
    return replace(scenario, faults=tuple(faults))


def synchronous_from_seed(seed: int) -> Scenario:
    """Returns the same with synchronous steps, through a listener, on a link that affords them."""
    scenario = elastic_from_seed(seed)
    faster = max(1, scenario.crossing_seconds() / scenario.machines[0].step_seconds / 2)
    machines = tuple(replace(each, mbit=faster * each.mbit) for each in scenario.machines)
    return replace(
        scenario, machines=machines, listener=0, frozen=0, sync="gradients", swaps_notes=True
    )


def unlike_from_seed(seed: int) -> Scenario:
    """Returns the same with machines that differ in precision, rounding, memory and their links."""
    scenario = synchronous_from_seed(seed)
    draw = random.Random(f"unlike {seed}")
    machines = tuple(
        replace(
            each,
            rounding=draw.choice((0, 2**-20, 2**-5)),
            overflows_every=draw.choice((0, 0, 7, 11)),
            host_seconds=draw.choice((0, 0, 0.3)) * each.step_seconds,
            bad_spells=draw.choice((None, BadSpells(draw.uniform(25, 60), 20, 30))),
        )
        for each in scenario.machines
    )
    return replace(scenario, machines=machines)


def low_rank_from_seed(seed: int) -> Scenario:
    """Returns one of the seeds with synchronous steps, on links that afford under two bits."""
    kinds = many_from_seed, synchronous_from_seed, many_from_seed, unlike_from_seed
    scenario = kinds[seed % 4](seed // 2 + 1)
    draw = random.Random(f"low rank {seed}")
    steps_of_crossing = draw.choice((5, 10, 40))
    slower = steps_of_crossing * scenario.machines[0].step_seconds / scenario.crossing_seconds()
    machines = tuple(replace(each, mbit=each.mbit / slower) for each in scenario.machines)
    return replace(scenario, machines=machines, min_bits=draw.choice((0, 0.25)))


def many_from_seed(seed: int) -> Scenario:
    """Returns synchronous steps of 3 to 16 machines, with faults amid the same exchange."""
    draw = random.Random(f"many {seed}")
    N = draw.choice((3, 3, 3, 4, 4, 4, 5, 5, 6, 8)) if seed % 50 else 16
    behind_nat = draw.choice((0, 0, 0.4, 1))
    late = draw.choice((0, 0, 20))
    machines = tuple(
        Hardware(
            mbit=draw.choice((300, 1000)),
            step_seconds=2.0 * N,
            latency=draw.choice((0.0002, 0.005, 0.04)),
            starts_at=late if number >= 2 else 0,
            is_reachable=draw.random() >= behind_nat,
        )
        for number in range(N)
    )
    step = draw.randrange(1, 12)
    kinds = ("departure", "departure", "crash", "failed call", "failed call", "SIGTERM")
    faults = tuple(
        Fault(
            draw.choice(kinds), machine, step, draw.randrange(5 * N), "writes", draw.random() < 0.5
        )
        for machine in draw.sample(range(1, N), draw.choice((1, 2, 2)))
    )
    return Scenario(
        14e6, machines, 12, faults=faults, window=16, is_elastic=True, sync="gradients",
        swaps_notes=draw.random() < 0.5, seed=seed,
    )  # fmt: skip


def survivors_from_seed(seed: int) -> Scenario:
    """Returns synchronous steps of 2 to 16 machines whose listener fails at some message.

    Further faults follow, often while the run moves to a deputy or back.
    """
    draw = random.Random(f"survivors {seed}")
    N = draw.choice((2, 3, 3, 3, 3, 3, 4, 4, 4, 5, 6)) if seed % 100 else draw.choice((8, 12, 16))
    behind_nat = draw.choice((0, 0, 0, 0.4))
    late = draw.choice((0, 0, 0, 25))
    machines = tuple(
        Hardware(
            mbit=1000,
            step_seconds=4.0 * N,
            latency=draw.choice((0.0002, 0.005, 0.04)),
            starts_at=late if number == N - 1 else 0,
            is_reachable=draw.random() >= behind_nat,
        )
        for number in range(N)
    )
    first_step = draw.randrange(2, 6)

    def fault(machine: int, step: int, kinds: tuple[FaultKind, ...]) -> Fault:
        kind = draw.choice(kinds)
        others = [each for each in range(N) if each != machine and draw.random() < 0.4]
        return Fault(
            kind, machine, step, draw.randrange(6 * N), draw.choice(("writes", "writes", "all")),
            is_after=draw.random() < 0.5,
            seconds=draw.choice((2.0, 6.0, 12.0, 25.0, 40.0)),
            is_silent=kind in ("kill", "departure") and draw.random() < 0.6,
            others=tuple(others) if kind == "split" else (),
        )  # fmt: skip

    deaths = (
        "kill",
        "kill",
        "kill",
        "departure",
        "departure",
        "split",
        "split",
        "crash",
        "SIGTERM",
    )
    faults = [fault(0, first_step, (*deaths, "pause", "lost listener"))]
    for _ in range(draw.choice((0, 1, 1, 2))):
        step = first_step + draw.choice((0, 0, 1, 3, 6))
        faults.append(fault(draw.randrange(N), step, (*deaths, "pause", "hang", "failed call")))
    if seed % 40 == 7:
        faults.append(Fault("deadlock", draw.randrange(N), first_step + 2, counts="all"))
    return Scenario(
        14e6, machines, 16, faults=tuple(faults), window=16, is_elastic=True, sync="gradients",
        swaps_notes=draw.random() < 0.3, status_interval=1.0, restarts=seed % 40 == 7, seed=seed,
    )  # fmt: skip


def _drawn(seed: int) -> Scenario:
    """Returns a short run with up to three faults."""
    draw = random.Random(seed)
    N = draw.choice((2, 2, 2, 3, 3, 4))
    parameters = draw.choice((14e6, 135e6, 1e9, 8e9))
    mbit = 32 * parameters / 1e6 / (draw.choice(CROSSING_SECONDS) * draw.uniform(0.5, 2))
    step_seconds = draw.choice((0.25, 0.5, 1.0, 2.0))
    machines = tuple(
        Hardware(
            mbit=round(mbit * draw.choice((1, 1, 2, 10)), 1),
            step_seconds=round(step_seconds * draw.uniform(1.0, 1.1), 3),
            latency=draw.choice((0.0002, 0.005, 0.04)),
            starts_at=round(draw.choice((0, 0, 20)) * draw.random(), 1),
            load_seconds=round(draw.uniform(2, 10), 1),
        )
        for _ in range(N)
    )
    scenario = Scenario(
        parameters=parameters,
        machines=machines,
        steps=draw.randint(24, 56),
        listener=draw.choice((None, None, 0, 0, N - 1)),
        frozen=draw.choice((0, 0, 0, 1)),
        dtype=draw.choice(("float32", "float32", "bfloat16")),
        same_weights=draw.random() < 0.7,
        H=draw.choice(("auto", "auto", "auto", 8)),
        save_every=draw.choice((0, 10, 10)),
        handles_sigterm=draw.random() < 0.7,
        seed=seed,
    )
    faults = (_fault(draw, scenario) for _ in range(draw.choice((0, 1, 1, 1, 2, 2, 3))))
    return replace(scenario, faults=tuple(faults), same_frozen=draw.random() < 0.6)


def _fault(draw: random.Random, scenario: Scenario) -> Fault:
    kind = draw.choice(get_args(FaultKind)[:-5])
    machine = draw.randrange(len(scenario.machines))
    if kind == "lost listener" and scenario.listener is not None:
        machine = scenario.listener
    if kind in ("lost listener", "empty disk"):
        kind = "lost listener" if machine == scenario.listener else "empty disk"
    counts = draw.choice(("writes", "writes", "all", "launcher"))
    return Fault(
        kind=kind,
        machine=machine,
        step=draw.choice((0, draw.randrange(scenario.steps), draw.randrange(scenario.steps))),
        calls=draw.randrange(40 if counts == "all" else 8),
        counts=counts,
        is_after=draw.random() < 0.5,
        seconds=draw.choice((2.0, 2.0, 12.0, 40.0, 90.0)),
    )
