"""The rounds of one optimizer, on a machine whose script knows of no others.

The run's model lives in the store, so a checkpoint of the script needs nothing of the rounds. A
script that has started again is behind the run, and its loop cannot be moved. It takes the rates
of the furthest script, and when that one has finished, it keeps the finished model.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.base import piecewise
from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.base.schedules import H_at
from thinwire.bucket.notes import Front, Note
from thinwire.ddp.loads import KEY, LOADED
from thinwire.ddp.rounds import Rounds
from thinwire.machines.data import Division
from thinwire.machines.place import Machine, own_ranks
from thinwire.replica.held import steps_taken
from thinwire.replica.parameters import Part
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.rollouts import tensors_in

STEPS = "steps_of_script"
"""The one key that a checkpoint gains."""
COMPARED, AGAIN = 6, 64
"""Machines compare the batches of so many steps, every so many rounds. The first may be equal."""


def _may_be_twins() -> bool:
    return not (command_options()["join"]["own_data"] or Division.has_divided)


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
    """

    def __init__(
        self, part: Part, optimizer: torch.optim.Optimizer, evaluation: Evaluation, machine: Machine
    ) -> None:
        self.taken: int = LOADED.pop(optimizer, {}).get(STEPS, steps_taken(optimizer))
        self.models = part.wrapped
        self.front: Front | None = None
        self.ended = self._follows = False
        self._notes, self._samples, self._batches = machine.notes, 0, 0
        self._to_compare = COMPARED
        self._own_rates: list[tuple[dict[str, Any], Any]] = []
        self._notes.own = Note(step=self.taken + 1)
        site = dist.group.WORLD if own_ranks()[1] > 1 else None
        super().__init__(part, optimizer, (), evaluation, group=machine, site=site)
        self.runner.on_begin.append(self._write_note)
        self.runner.on_applied.append(lambda _: self._take_news())
        self._take_news()
        for _, p in self.worker.named if self.round else ():
            if p.grad is not None:
                p.grad.zero_()  # It belongs to the weights that the run's have just replaced.

    def trains_on(self, inputs: Any) -> None:
        """Counts the samples of a forward pass, and adds the first ones to a checksum."""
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
        ends, self.ended = news.get("ended") and not self.ended, bool(news.get("ended"))
        if ends and self.front and self.front.step > self.taken and self.worker.members.is_first:
            LOG.warning(
                "%s: machine %d has finished with a round at step %d, and this script is at step "
                "%d. Up to there it leaves the finished model as it is, so you may stop it",
                name, self.front.rank, self.front.step, self.taken,
            )  # fmt: skip

    def _begin_step(self, call: str) -> None:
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
            self.runner.drop_local_steps()
            with self.worker.moving():
                self.worker.write_agreed()
            self._agreed.stepped()

    def _add_state(self, _: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        # `torch.distributed.checkpoint` would ask older files for every key of a new optimizer.
        return {**state, KEY: {STEPS: self.taken}} if self.taken else state
