"""The rounds of one optimizer, on a machine whose script knows of no others.

The run's model lives in the store, so a checkpoint of the script needs nothing of the rounds. A
script that has started again is behind the run, and its loop cannot be moved. It takes the rates
of the furthest script, and when that one has finished, it keeps the finished model.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

import torch
import torch.distributed as dist
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.base import piecewise
from thinwire.base.command import command_options
from thinwire.base.heap import Wrapper
from thinwire.base.log import LOG
from thinwire.base.schedules import H_at
from thinwire.bucket.notes import Front, Note
from thinwire.ddp.ending import all_agree
from thinwire.ddp.in_step import InStep
from thinwire.ddp.loads import KEY, LOADED
from thinwire.ddp.rounds import Rounds, switched
from thinwire.internals.torch import default_store, is_capturing
from thinwire.machines.data import Division
from thinwire.machines.ddp import Wrappers
from thinwire.machines.phases import Phase
from thinwire.machines.place import Machine, own_ranks
from thinwire.replica.held import params_of, steps_taken
from thinwire.replica.parameters import Part
from thinwire.replica.site import local
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.rollouts import tensors_in
from thinwire.trainers.site_join import SiteJoin

STEPS, OPTIMIZER, RUN = "steps_of_script", "optimizer_of_script", "run_of_script"
"""The keys that a checkpoint gains."""
SELDOM = 64
"""Weights that a script replaces again within so many steps are a part of its training."""
IN_SITE = 30.0
"""Seconds for which a rank whose weights were replaced waits for the others of its machine."""
COMPARED, AGAIN = 6, 64
"""Machines compare the batches of so many steps, every so many rounds. The first may be equal."""


def _may_be_twins() -> bool:
    return not (command_options()["join"]["own_data"] or Division.has_divided)


def training_in(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Returns the tensors that an optimizer's next step may move."""
    return [p for p in params_of(optimizer) if p.requires_grad or p.grad is not None]


class Joined(Rounds):
    """Rounds between this machine and the others.

    Args:
        part: the tensors that the optimizer trains.
        optimizer: the script's.
        evaluation: shows the agreed model while the script evaluates.
        machine: the group.

    Attributes:
        taken: the steps that the script has taken, also before the checkpoint that it has loaded.
        models: the modules that hold the tensors.
        front: the furthest script, as of the last round.
        ended: whether that one has finished, while this one is behind.
        phase: of the run.
        origin: tells the run's checkpoints from those of others; "" if that is not known.
        replaced_at: the step before which the script has last replaced the weights.
    """

    def __init__(
        self, part: Part, optimizer: torch.optim.Optimizer, evaluation: Evaluation, machine: Machine
    ) -> None:
        loaded = LOADED.pop(optimizer, {})
        self.taken: int = loaded.get(STEPS, steps_taken(optimizer))
        self.models, self.phase, self.replaced_at = part.wrapped, machine.phase, -inf
        self._first_taken = self.taken
        self._known = set(map(id, training_in(optimizer)))
        self.front: Front | None = None
        self.ended = self._follows = False
        self._notes, self._samples, self._batches = machine.notes, 0, 0
        self._to_compare = COMPARED
        self._own_rates: list[tuple[dict[str, Any], Any]] = []
        self._notes.own = Note(step=self.taken + 1)
        self._notes.origin = loaded.get(RUN, "" if self.taken or self.phase.number else None)
        site = dist.group.WORLD if own_ranks()[1] > 1 else None
        super().__init__(part, optimizer, (), evaluation, group=machine, site=site)
        name = f"machine/{self.phase.optimizer}/{self.phase.number}"
        # Other machines do not wait in this one's collectives, so there is no round to join.
        self.keep_site_in_step(InStep(site, name, lambda *_: False), name)
        self.runner.on_begin.append(self._write_note)
        self.runner.on_applied.append(lambda _: self._take_news())
        unsent = self.worker.unsent
        unsent.lacks = partial(_lacked_beyond_front, weakref.ref(self), unsent.lacks)
        self._take_news()
        other, self.origin = self._notes.news["other start"], self._notes.news["origin"]
        warns = other and not self.round and self.worker.members.is_first
        if warns and self.taken and not self.phase.number:
            LOG.warning(
                "%s has loaded a checkpoint of step %d, but this new run begins with the weights "
                "of another machine. To continue from that checkpoint, copy it to all machines, "
                "and give a new folder", machine.name, self.taken,
            )  # fmt: skip
        elif warns and not self.taken:
            LOG.warning(
                "%s began with other weights than the run, and now receives the run's. A copy made "
                "before, such as a teacher or an average, still differs between machines. Build "
                "the model from one seed on all of them", machine.name,
            )  # fmt: skip
        for _, p in self.worker.named if self.round or other else ():
            if p.grad is not None:
                p.grad.zero_()  # It belongs to the weights that the run's have just replaced.

    @property
    def position(self) -> int:
        """Local steps that the run has taken, in its earlier phases, too."""
        return self.phase.step + super().position

    @property
    def is_settled(self) -> bool:
        """Also true if the script has saved the model, and another machine will do so later."""
        return super().is_settled or (
            self._agreed.model.read and self._notes.news.get("apart", False)
        )

    @property
    def next_phase(self) -> Phase | None:
        """The phase for which other machines have left this one, as of the last round."""
        return Phase(*self._next) if self._next else None

    def began_to_train(self) -> bool:
        """Returns whether the optimizer steps a tensor that it did not at earlier calls."""
        before = len(self._known)
        self._known.update(map(id, training_in(self.inner)))
        return len(self._known) > before

    def were_replaced(self) -> bool:
        """Returns whether all ranks of this machine continue from weights that the script put in.

        Compressed, these would take dozens of rounds to arrive.
        """
        model, worker = self._agreed.model, self.worker
        if self.taken <= self._first_taken + 1 and not model.was_loaded:
            return False  # It may write after each step, as to clip, which only the next ones show.
        # A write through `.data` leaves no sign, but on a device each look is a wait.
        sign = model.versions_at_step != model.versions() or self._evaluation.has_scored(self)
        if not (sign or worker.named[0][1].device.type == "cpu") or is_capturing():
            return False
        self._evaluation.put_back()
        if not model.trains_on_from_others() or self._holds_agreed():
            return False
        before, self.replaced_at = self.replaced_at, max(self.replaced_at, self.taken)
        if self.taken - before < SELDOM:
            return False
        key, size = f"thinwire/replaced/{self.phase.optimizer}/{self.taken}", worker.site.size
        if size > 1 and not all_agree(default_store(), key, size, True, IN_SITE):
            self.replaced_at = inf  # So that it waits only once.
            return False
        if self.taken <= self.phase.step or (self.front and self.taken < self.front.step):
            self._return_to_run()  # The run has passed this point of the script.
            return False
        return True

    def _holds_agreed(self) -> bool:
        pairs = ((self._agreed.reads.of(p), p.detach()) for _, p in self.worker.named)
        return all(agreed is None or torch.equal(local(agreed), local(p)) for agreed, p in pairs)

    def _return_to_run(self) -> None:
        self.runner.drop_local_steps()
        with self.worker.moving():
            self.worker.write_agreed()
        self._agreed.stepped()

    def trains_on(self, inputs: Any) -> None:
        """Counts the samples of a forward pass, and adds the first ones to a checksum."""
        self._look_for_skips()
        tensors = [t.detach() for t in tensors_in(inputs) if t.dim()]
        self._samples += len(max(tensors, key=Tensor.numel)) if tensors else 0
        for tensor in tensors if self._to_compare and _may_be_twins() else ():
            self._batches = crc32(str(piecewise.checksum(tensor)).encode(), self._batches)

    def _write_note(self) -> None:
        rates = [None if g.get("lr") is None else float(g["lr"]) for g in self.inner.param_groups]
        seconds = float(f"{self.runner.pacer.step_seconds:.3g}")
        note = Note(self._samples * self.worker.site.size, self.taken, rates, seconds)
        if not self._to_compare:
            note, self._batches = replace(note, batches=self._batches), 0
            self._to_compare = COMPARED * (self.runner.begun % AGAIN == 0)
        self._notes.own, self._samples = replace(note, wish=self.runner.pacer.take_wish()), 0

    def _take_news(self) -> None:
        """Takes what the last round has decided; on all ranks of the machine at the same step."""
        news, name = self._notes.news, self.runner.group.name
        if news.get("stages") and self.worker.settings.auto_stages:
            self.runner.pacer.adopt(news["stages"])
        self.front = Front(*news["front"]) if news.get("front") else None
        self._next: list[Any] | None = news.get("next")
        ends = news.get("ended") and not (self.ended or self._next)
        self.ended = bool(news.get("ended"))
        if ends and self.front and self.front.step > self.taken and self.worker.members.is_first:
            LOG.warning(
                "%s: machine %d has finished with a round at step %d, and this script is at step "
                "%d. Up to there it leaves the finished model as it is, so you may stop it",
                name, self.front.rank, self.front.step, self.taken,
            )  # fmt: skip

    def _unfrozen(self) -> AbstractContextManager[None]:
        # A tensor that is frozen now stays in the rounds, which still send what it has learned.
        return switched([p for _, p in self.worker.named if not p.requires_grad])

    def follow_step(self, receive: Callable[[], None]) -> None:
        """Like `Rounds.follow_step`."""
        with self._unfrozen():
            super().follow_step(receive)

    def pass_counts(self) -> list[int]:
        """Returns those of `Rounds`, and the samples of this round."""
        return [*super().pass_counts(), self._samples]

    def take_pass_counts(self, counts: Sequence[int]) -> None:
        """Like `Rounds.take_pass_counts`."""
        super().take_pass_counts(counts)
        self._samples = counts[2]

    def _site_join(self) -> SiteJoin | None:
        return Wrappers.block

    def _let_one_evaluate(self) -> None:
        Wrappers.stepped.update(model for model in self.models if isinstance(model, Wrapper))

    def _begin_step(self, call: str) -> None:
        with self._unfrozen():
            super()._begin_step(call)
        front = self.front
        if front is None or front.step <= self.taken or self._own_rates:
            return
        if not (self._follows or self.ended) and self.worker.members.is_first:
            self._follows = True
            LOG.info(
                "%s: this script is at step %d, and the run at step %d. While it is behind, its "
                "steps take the run's learning rate",
                self.runner.group.name, self.taken, front.step,
            )  # fmt: skip
        for group, rate in zip(self.inner.param_groups, front.rates, strict=False):
            if rate is not None and (own := group.get("lr")) is not None:
                self._own_rates.append((group, own))
                group["lr"] = torch.full_like(own, rate) if isinstance(own, Tensor) else rate

    def _wrapper(self) -> Any:
        return next((model for model in self.models if isinstance(model, Wrapper)), None)

    def _site_has_ddp(self) -> bool:
        return self._wrapper() is not None

    def _pass(self, steps: float) -> None:
        self.taken += int(steps)
        super()._pass(steps)
        if self.ended:
            self._return_to_run()

    def _count_skipped(self) -> None:
        for _ in range(self.skips.stepped()):
            self.runner.local_step_done()
            self.taken += 1

    def _step_done(self) -> None:
        while self._own_rates:  # A scheduler may compute the next rate from this one.
            group, own = self._own_rates.pop()
            group["lr"] = own
        self.taken, self._to_compare = self.taken + 1, max(0, self._to_compare - 1)
        # That script may have taken some steps after its last round.
        spare = H_at(self.H, self.round)
        if self.ended and self.front is not None and self.taken >= self.front.step + spare:
            # This script trains for longer than the one that has finished.
            self.ended = self._notes.news["ended"] = False
        if not self.ended:
            super()._step_done()
        if self.ended:
            self.skips.forget()
            self._return_to_run()

    def _add_state(self, _: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        # `torch.distributed.checkpoint` would ask older files for every key of a new optimizer.
        later = {OPTIMIZER: self.phase.optimizer} if self.phase.optimizer else {}
        return (
            {**state, KEY: {STEPS: self.taken, RUN: self.origin, **later}} if self.taken else state
        )


def _lacked_beyond_front(
    rounds: weakref.ref[Joined], lacks: Callable[[], tuple[int, int]]
) -> tuple[int, int]:
    """Returns what the agreed model lacks; for a script that is behind the run, that is nothing."""
    own = rounds()
    return (0, 0) if own and own.front and own.taken <= own.front.step else lacks()
