"""A machine's copy of the run state, and pure functions that update it from a round's manifest.

From the round metadata of all machines, the writer of a manifest derives what all must agree on:
the schedule of H="auto", and which machine is the most advanced. A machine that returns reads both
in the last manifest.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from thinwire.algorithm.waits import Wait
from thinwire.base.schedules import Stages
from thinwire.coordination.plans.plan import Plan, stored_plans
from thinwire.coordination.plans.planner import Assignment
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.layout import RoundManifest
from thinwire.local_steps.store_rounds.metadata import RoundMetadata, ScriptProgress

Metadata = Mapping[int, RoundMetadata]
"""The metadata of one round, keyed by machine number."""
STAGES_IN_MANIFEST = 8
"""A manifest names only the last stages of the schedule, or it would grow with the run's age."""


class MostAdvanced(NamedTuple):
    """The machine whose script has taken the most steps, with its step and learning rates."""

    rank: int
    step: int
    rates: Sequence[float | None]


class RunEnded(Exception):
    """The most advanced script has finished, and only machines that are behind it are left."""


@dataclass
class RunState:
    """The state of a run as of this machine's last round. Each of its ranks has a copy.

    Args:
        assignment: the machines' shares, and the machines that a round waits for.
        origin: tells the checkpoints of this run's scripts from others; "" if that is not known.
        began_with_other_weights: whether this machine's first weights were not the run's.
        most_advanced: the machine with the most steps; None before the first round.
        probed: the seconds for which a round will wait, by the probes of a new run's links.
        stages: the schedule that H="auto" has chosen so far.
        last_step: the step at which the fastest machine's trainer ends; 0 if unknown.
        has_ended: whether the run's model is final.
        next_phase: the phase for which other machines have left this phase.
        steps_differ: whether some machine is behind, or away.
        away: the machines that have stopped.
        finished_earlier: the last step of each machine that has left while this one goes further.
        join_blocks: the `block` of each other machine that has one; None until a round shows them.
        is_stopping: whether this machine was told to stop.
        shares_epochs: whether all machines of the last round end their epoch at the same step.
        data_error: why this machine must not train on; "" if nothing is wrong with its data.
        first_step: the steps that the model had before the first round, if one machine can finish.
        base: see `RoundManifest`.
        is_alone: whether this machine has trained without the store, or is about to.
        trains_unpublished: whether all other machines stand by, so that its rounds post nothing,
            and the store lacks its model.
        was_cut_off: whether a failure has made it leave the store.
        missed_until: the step of the last round that has run without this machine.
        was_idle: whether its last update has had no weight.
        has_kept_model: whether this machine's model has become the run's when it joined.
        repeats_round: whether an earlier incarnation has posted the update of its first round.
    """

    assignment: Assignment
    origin: str = ""
    began_with_other_weights: bool = False
    most_advanced: MostAdvanced | None = None
    probed: Wait | None = None
    stages: list[list[int]] | None = None
    last_step: int = 0
    has_ended: bool = False
    next_phase: Phase | None = None
    steps_differ: bool = False
    away: list[int] = field(default_factory=list)
    finished_earlier: dict[int, int] = field(default_factory=dict)
    join_blocks: list[int] | None = None
    is_stopping: bool = False
    shares_epochs: bool = False
    data_error: str = ""
    first_step: int = 0
    base: int = 0
    is_alone: bool = False
    trains_unpublished: bool = False
    was_cut_off: bool = False
    missed_until: int = 0
    was_idle: bool = False
    has_kept_model: bool = False
    repeats_round: bool = False

    @property
    def step(self) -> int:
        """The number of steps in the global model."""
        return self.first_step if self.most_advanced is None else self.most_advanced.step

    @property
    def unpublished_step(self) -> int:
        """The steps in the model of a machine that `trains_unpublished`; else 0."""
        return self.step if self.trains_unpublished else 0

    def to_json(self) -> dict[str, Any]:
        """Returns the state as data that `from_json` accepts, also after JSON serialization."""
        plans = self.assignment.plans
        assignment = [plans[-1], stored_plans(plans), self.assignment[1:]]
        return vars(self) | {"assignment": assignment}

    @staticmethod
    def from_json(data: Mapping[str, Any]) -> RunState:
        """Returns the state that `to_json` has described."""
        newest, plans, rest = data["assignment"]
        assignment = Assignment.of([Plan(*newest)]).with_stored(plans, rest)
        state = RunState(**{**data, "assignment": assignment})
        if state.most_advanced is not None:
            state.most_advanced = MostAdvanced(*state.most_advanced)
        if state.probed is not None:
            state.probed = Wait(*state.probed)
        if state.next_phase is not None:
            state.next_phase = Phase(*state.next_phase)
        state.finished_earlier = {int(m): step for m, step in state.finished_earlier.items()}
        return state


def most_advanced_machine(manifest: RoundManifest | None) -> MostAdvanced | None:
    """Returns the most advanced machine that a manifest names."""
    return MostAdvanced(*manifest.front) if manifest and manifest.front else None


def has_ended(
    metadata: Metadata, last: RoundManifest | None, left: Container[int], H: int = 1
) -> bool:
    """Returns whether the most advanced script has finished, and no script here goes further.

    It may have taken up to H - 1 steps after its last round. A slower machine ends with it.
    """
    advanced = most_advanced_machine(last)
    if advanced is None or advanced.rank not in left or advanced.rank in metadata:
        return False
    return all(
        entry.script.lead or entry.script.step < advanced.step + H for entry in metadata.values()
    )


def repeats_own_end(
    machine: int, step: int, last: RoundManifest | None, left: Container[int]
) -> bool:
    """Returns whether a script that has finished the run resumes from before its last step.

    Its machine may have died just before it saved, and the others have saved the final model.
    """
    advanced = most_advanced_machine(last)
    if advanced is None or advanced.rank != machine or machine not in left:
        return False
    return 1 < step <= advanced.step


def goes_further(machine: int, step: int, advanced: MostAdvanced, H: int) -> bool:
    """Returns whether a script has passed the last step of the script that has finished.

    Example:
        >>> [goes_further(machine, 25, MostAdvanced(0, 24, []), H=8) for machine in (0, 1)]
        [True, False]
    """
    # Another script may have taken some steps after its last round.
    return step >= advanced.step + (1 if advanced.rank == machine else H)


def with_most_advanced(
    manifest: RoundManifest, metadata: Metadata, last: RoundManifest | None
) -> RoundManifest:
    """Returns a new manifest that names the most advanced machine."""
    before = most_advanced_machine(last)
    # The steps of an idle machine are not in the model.
    counted = {m: entry.script for m, entry in metadata.items() if not entry.update.is_idle}
    if before is None and not counted:
        counted = {m: entry.script for m, entry in metadata.items()}
    candidates = [MostAdvanced(m, script.step, script.rates) for m, script in counted.items()]
    # Its script may be in a long last evaluation, so it counts until it sends again.
    if before is not None and before.rank not in counted:
        candidates.append(before)

    def progress(candidate: MostAdvanced) -> int:
        return candidate.step - counted.get(candidate.rank, ScriptProgress()).lead

    return replace(manifest, front=[*max(candidates, key=progress)])


def first_open_round(stages: Stages, round: int) -> int:
    """Returns the first round whose stage the manifest of a round can still change."""
    # During an overlapped round, the steps of the next round have already begun.
    return round + 2 if stages.at(round).late else round + 1


def with_first_sparsity(stages: Stages, sparsity: int) -> Stages:
    """Returns a schedule whose first stage has the sparsity of the updates in round 0."""
    first, *later = stages.chosen
    return replace(stages, chosen=(first._replace(sparsity=sparsity), *later))


def merged_stages(
    earlier: list[list[int]] | None, later: list[list[int]] | None
) -> list[list[int]] | None:
    """Returns the `earlier` schedule, replaced by `later` from its first round on.

    Example:
        >>> merged_stages([[0, 8, 0, 0], [9, 4, 0, 0]], [[9, 6, 0, 0]])
        [[0, 8, 0, 0], [9, 6, 0, 0]]
    """
    if not later:
        return earlier
    return [*(stage for stage in earlier or () if stage[0] < later[0][0]), *later]
