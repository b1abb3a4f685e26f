"""Keeps the state of one optimizer's rounds in the run's folder.

The run's model lives there, so a checkpoint of the script needs nothing of the rounds. A script
that has started again, or has a slower machine, is behind the run, and its loop cannot be moved. It
takes the rates of the furthest script, and when that one has finished, it keeps the finished model.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from math import inf
from typing import Any

import torch
from torch import Tensor

from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.base.schedules import H_at
from thinwire.base.warning import log_warning
from thinwire.bucket.metadata import BLOCK_ENDED, IN_BLOCK, RoundMetadata
from thinwire.internals.torch import default_store, is_capturing
from thinwire.replica.held import params_of
from thinwire.replica.site import local
from thinwire.script.ending import all_agree
from thinwire.script.joined.channel import launcher_channel
from thinwire.script.joined.data.checks import DataChecks, Tally
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.phases import Phase
from thinwire.script.joined.protocol import JoinProtocol
from thinwire.script.joined.run_state import MostAdvanced
from thinwire.script.joined.speeds.pace import Pace
from thinwire.script.loads import KEY, STEPS
from thinwire.script.manual_steps import ManualSteps
from thinwire.script.rounds import ScriptRounds, StateKeeper, switched
from thinwire.trainers.rollouts import tensors_in

OPTIMIZER, RUN, IN_DATA = "optimizer_of_script", "run_of_script", "position_in_data"
SPEED = "speed_of_machine"
"""The keys that a checkpoint gains, beside `STEPS`."""
SELDOM = 64
"""Weights that a script replaces again within so many steps are a part of its training."""
IN_SITE = 30.0
"""Seconds for which a rank whose weights were replaced waits for the others of its machine."""
Rates = Sequence[Any]
"""For each group of parameters, a learning rate or None."""


def training_in(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Returns the tensors that an optimizer's next step may move."""
    return [p for p in params_of(optimizer) if p.requires_grad or p.grad is not None]


class StateInStore(StateKeeper):
    """Tells the other machines where this script is, and follows the one that is furthest.

    Args:
        machine: the group of the rounds.
        taken: the steps that the script has taken, also before a checkpoint that it has loaded.
        data, tally: this process's.
        rounds: they have just received the run's model.

    Attributes:
        front: the furthest script, as of the last round.
        phase: of the run.
        next_phase: the one for which other machines have left this one, as of the last round.
        origin: tells the run's checkpoints from those of others; "" if that is not known.
        replaced_at: the step before which the script has last replaced the weights.
        in_block: whether the script is inside a `join()` block.
        has_other_weights: whether the run's weights have replaced other ones of the script.
        checks: compares this machine's data with the others'.
        pace: counts the steps of this machine as those of the fastest.
        on_step: functions that are called after each step of the optimizer, before any round.
        changes_phase: whether these rounds end only to begin anew.
        has_phases: False if the rounds cannot begin anew, as inside an engine of DeepSpeed.
    """

    has_phases, changes_phase = True, False

    def __init__(
        self,
        machine: JoinProtocol,
        taken: int,
        data: MachineData,
        tally: Tally,
        rounds: ScriptRounds,
    ) -> None:
        self._rounds = rounds
        self._protocol = machine
        self.phase = machine.phase
        self._data, self.checks = data, DataChecks(data, tally, rounds)
        machine.on_metadata.append(self.checks.compare)
        self.pace, self._has_own_schedule = Pace(data, machine, rounds), True
        self.on_step: list[Callable[[], None]] = []
        # The `block` of each other machine that has one; None until a round has shown them.
        self._blocks: list[int] | None = None
        rounds.taken = self._first_taken = taken
        self.earlier_steps, self.replaced_at = self.phase.step, -inf
        self._known = set(map(id, training_in(rounds.inner)))
        self.front: MostAdvanced | None = None
        self.next_phase: Phase | None = None
        self._was_behind = self.in_block = self._waits_in_block = False
        self._own_rates: list[tuple[dict[str, Any], Any]] = []
        rounds.on_training_pass.append(self._trains_on)
        rounds.runner.on_begin.append(self._write_note)
        rounds.runner.on_applied.append(lambda _: self._take_news())
        unsent = rounds.worker.unsent
        unsent.lacks = partial(_lacked_beyond_front, weakref.ref(self), unsent.lacks)
        if (launcher := launcher_channel()) is not None:
            unsent.is_stopping = launcher.is_stopping
        self._take_news()
        other = machine.state.began_with_other_weights
        self.origin = machine.state.origin
        # A script without an optimizer has taken a few steps before it was found.
        is_new = not (rounds.round or isinstance(rounds.inner, ManualSteps))
        warns = other and is_new and rounds.worker.members.is_first
        if warns and self._rounds.taken and not self.phase.number:
            log_warning(
                "missing-checkpoint",
                "%s has loaded a checkpoint of step %d, but this new run begins with the weights "
                "of another machine. To continue from that checkpoint, copy it to all machines, "
                "and give a new folder", machine.name, self._rounds.taken,
            )  # fmt: skip
        elif warns and not self._rounds.taken:
            log_warning(
                "different-weights",
                "%s began with other weights than the run, and now receives the run's. A copy made "
                "before, such as a teacher or an average, still differs between machines. Build "
                "the model from one seed on all of them", machine.name,
            )  # fmt: skip
        is_from_start = not taken and not self.phase.folder and rounds.worker.site.rank == 0
        if rounds.round and is_from_start and command_options()["join"].get("changed"):
            log_warning(
                "old-run",
                "%s: its command has changed, and its script begins at step 0, but it continues "
                "the old run at round %d, with that run's model. For a new run, stop all machines, "
                "and name a new folder with --join", machine.name, rounds.round,
            )  # fmt: skip
        self.has_other_weights = bool(rounds.round or other)
        for _, p in rounds.worker.named if self.has_other_weights else ():
            if p.grad is not None:
                p.grad.zero_()  # It belongs to the weights that the run's have just replaced.

    @property
    def is_behind(self) -> bool:
        """Whether the furthest script has taken as many steps as this one, or more."""
        return self.front is not None and (self._follows or self._rounds.taken <= self.front.step)

    @property
    def _follows(self) -> bool:
        """Whether this machine is a slower one, and another has the furthest script."""
        is_other = self.front is not None and self.front.rank != self._data.machine
        return is_other and self.pace.speed < 1

    def count_step(self) -> tuple[int, int]:
        """Returns what a step counts for the rounds, and what for the script's progress."""
        return self.pace.count_step()

    def keeps_model(self) -> bool:
        """Also true if the script has saved the model, and another machine will do so later."""
        saved = self._rounds.agreed_state.model.read and self._protocol.state.steps_differ
        return self._rounds.model_is_chosen or saved

    def with_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the optimizer's state with the script's step, its epoch and the run's name."""
        # `torch.distributed.checkpoint` would ask older files for every key of a new optimizer.
        later: dict[str, Any] = {OPTIMIZER: self.phase.optimizer} if self.phase.optimizer else {}
        speed = self.pace.speed
        if len(set(self._data.plan.steps)) > 1:
            later[SPEED] = [speed.numerator, speed.denominator]
        in_data = [*self._data.saved_position()]
        own = {STEPS: self._rounds.taken, RUN: self.origin, IN_DATA: in_data, **later}
        return {**state, KEY: own} if self._rounds.taken else state

    # A changed model.

    def trainable(self) -> AbstractContextManager[None]:
        """Unfreezes all tensors of the rounds, which still send what a frozen one has learned."""
        return switched([p for _, p in self._rounds.worker.named if not p.requires_grad])

    def began_to_train(self) -> bool:
        """Returns whether the optimizer steps a tensor that it did not at earlier calls."""
        before = len(self._known)
        self._known.update(map(id, training_in(self._rounds.inner)))
        return len(self._known) > before

    def were_replaced(self) -> bool:
        """Returns whether all ranks of this machine continue from weights that the script put in.

        Compressed, these would take dozens of rounds to arrive.
        """
        rounds, taken = self._rounds, self._rounds.taken
        model, worker = rounds.agreed_state.model, rounds.worker
        if taken <= self._first_taken + 1 and not model.was_loaded:
            return False  # It may write after each step, as to clip, which only the next ones show.
        # A write through `.data` leaves no sign, but on a device each look is a wait.
        sign = model.versions_at_step != model.versions() or rounds.evaluation.has_scored(rounds)
        if not (sign or worker.named[0][1].device.type == "cpu") or is_capturing():
            return False
        rounds.evaluation.put_back()
        if not model.trains_on_from_others() or self._holds_agreed():
            return False
        before, self.replaced_at = self.replaced_at, max(self.replaced_at, taken)
        if taken - before < SELDOM:
            return False
        key, size = f"thinwire/replaced/{self.phase.optimizer}/{taken}", worker.site.size
        if size > 1 and not all_agree(default_store(), key, size, True, IN_SITE):
            self.replaced_at = inf  # So that it waits only once.
            return False
        if taken <= self.phase.step or (self.front and taken < self.front.step):
            rounds.return_to_agreed()  # The run has passed this point of the script.
            return False
        return True

    def _holds_agreed(self) -> bool:
        reads = self._rounds.agreed_state.reads
        pairs = ((reads.of(p), p.detach()) for _, p in self._rounds.worker.named)
        return all(agreed is None or torch.equal(local(agreed), local(p)) for agreed, p in pairs)

    # What the machines tell each other.

    def _trains_on(self, inputs: Any) -> None:
        self._rounds.look_for_skips()
        if tensors := [t.detach() for t in tensors_in(inputs) if t.dim()]:
            self._rounds.skips.samples += len(largest := max(tensors, key=Tensor.numel))
            self.checks.trains_on(largest)

    def _write_note(self) -> None:
        rounds, pacer = self._rounds, self._rounds.runner.pacer
        note = RoundMetadata(
            samples=rounds.skips.samples * rounds.worker.site.size,
            step=rounds.taken,
            rates=[
                None if g.get("lr") is None else float(g["lr"]) for g in rounds.inner.param_groups
            ],
            seconds=float(f"{pacer.quick_step_seconds:.3g}"),
            proposed_stage=pacer.take_wish(),
            block=BLOCK_ENDED if self._waits_in_block else IN_BLOCK * self.in_block,
        )
        self._protocol.metadata = self.pace.completed(self.checks.completed(note))
        rounds.skips.samples = 0

    def _take_news(self) -> None:
        """Takes what the last round has decided; on all ranks of the machine at the same step."""
        state = self._protocol.state
        rounds = self._rounds
        if state.stages and rounds.worker.settings.auto_stages:
            rounds.runner.pacer.adopt(state.stages)
        before = self.front
        front = state.most_advanced
        if front is not None and front != before:
            earlier = before.rates if before else [0.0] * len(front.rates)
            self._has_own_schedule = _lie_between(
                self._protocol.metadata.rates, earlier, front.rates
            )
        self.front = front
        self.pace.take_news()
        self.next_phase = state.next_phase
        self._blocks = state.join_blocks
        self.checks.note_away(state.away)
        if not self.next_phase:
            self.checks.name_finished(state.finished_earlier)
        ends = state.has_ended and not (self.run_has_ended or self.next_phase)
        self.run_has_ended = state.has_ended
        if ends and front and front.step > rounds.taken and rounds.worker.members.is_first:
            log_warning(
                "uneven-end",
                "%s: machine %d has finished with a round at step %d, and this script is at step "
                "%d. Up to there it leaves the finished model as it is, so you may stop it",
                rounds.runner.group.name, front.rank, front.step, rounds.taken,
            )  # fmt: skip

    def begin_block(self) -> None:
        """Notes that the script enters a `join()` block."""
        self.in_block, self.pace.in_block, self._blocks = True, True, None

    def end_block(self) -> None:
        """Takes part in rounds until the `join()` blocks of all other machines have ended."""
        # With [] no other machine is in a block. With None a round must show whether one is.
        if self._data.machines > 1 and self._blocks != []:
            self._waits_in_block = True
            while self._waits_in_block:
                self._rounds.sync()
                stops = self._protocol.state.is_stopping
                goes_on = not (self.run_has_ended or self.next_phase or stops)
                self._waits_in_block = goes_on and IN_BLOCK in (self._blocks or ())
            if self.front is not None and self._blocks and not self._was_behind:
                self._rounds.taken = self.front.step  # As under DDP, the steps of others count.

    # A script that is behind the run.

    def step_begins(self) -> None:
        """Gives the optimizer the run's learning rates, while the script is behind."""
        front = self.front
        # The run's rate is as of the last round, so a schedule that keeps up with it is better.
        keeps_own = self._has_own_schedule if self._follows else not self.is_behind
        if front is None or keeps_own or self._own_rates:
            return
        if front.step == self._rounds.taken and not self._follows:
            return
        is_news, self._was_behind = not (self._was_behind or self.run_has_ended), True
        if is_news and self._rounds.worker.members.is_first and not self._follows:
            LOG.info(
                "%s: this script is at step %d, and the run at step %d. While it is behind, its "
                "steps take the run's learning rate",
                self._rounds.runner.group.name, self._rounds.taken, front.step,
            )  # fmt: skip
        for group, rate in zip(self._rounds.inner.param_groups, front.rates, strict=False):
            if rate is not None and (own := group.get("lr")) is not None:
                self._own_rates.append((group, own))
                group["lr"] = torch.full_like(own, rate) if isinstance(own, Tensor) else rate

    def step_ends(self) -> None:
        """Gives the optimizer its own rates back, from which a scheduler may compute the next."""
        while self._own_rates:
            group, own = self._own_rates.pop()
            group["lr"] = own
        for call in (*self.on_step, self.checks.step_ends):
            call()
        rounds = self._rounds
        # The script that has finished may have taken some steps after its last round.
        spare = H_at(rounds.H, rounds.round)
        is_further = self.front and rounds.taken >= self.front.step + spare and not self._follows
        if self.run_has_ended and is_further:
            # This script trains for longer than the one that has finished.
            self.run_has_ended = False
            self._protocol.state.has_ended = False


def _lie_between(own: Rates, earlier: Rates, later: Rates) -> bool:
    """Returns whether rates are those of a schedule that has gone from some to others.

    Example:
        >>> _lie_between([0.5], [0.6], [0.4]), _lie_between([0.9], [0.6], [0.4])
        (True, False)
    """
    each = (rates for rates in zip(own, earlier, later, strict=False) if None not in rates)
    return all(0.99 * min(a, b) <= rate <= 1.01 * max(a, b) for rate, a, b in each)


def _lacked_beyond_front(
    keeper: weakref.ref[StateInStore], lacks: Callable[[], tuple[int, int]]
) -> tuple[int, int]:
    """Returns what the agreed model lacks; for a script that is behind the run, that is nothing."""
    return (0, 0) if (own := keeper()) and own.is_behind else lacks()
