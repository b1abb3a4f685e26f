"""Replaces one optimizer's gradients with their mean over the machines of the group.

That is an *exchange*. Each machine sends a *frame* of metadata beside its gradient. An exchange is
*void* if the frames show that the machines were at different batches; see drops.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from isal.isal_zlib import crc32
from torch.optim import Optimizer

from thinwire.base.device_number import read_together
from thinwire.local_steps.worker.held import training_in
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.optimizers.learned import set_rates
from thinwire.script.join_mode.split.divisors import Divisor
from thinwire.script.join_mode.split.values import LossValues
from thinwire.script.join_mode.synchronous.drops import BatchDrops, check_same_batch
from thinwire.script.join_mode.synchronous.log import StepWarnings
from thinwire.script.join_mode.synchronous.ranks import Ranks
from thinwire.script.join_mode.synchronous.replica import ScriptReplica, StepOutcome, Trained
from thinwire.sync.reducer.frames import BatchLabel, Frames
from thinwire.sync.reducer.mean import prepare_gradients
from thinwire.sync.stepper.stepper import Gradient, Stepper


class LocalGradient(NamedTuple):
    """This machine's gradient for an exchange.

    Args:
        trained, optimizer: the optimizer that has the gradient.
        divisor: the gradient's weight in the mean; 0 if it is stale, or if other machines have
            trained on its samples.
        is_whole: whether it is the gradient of the whole step.
        losses: the losses of its backward passes, which are overwritten with their mean.
        label: identifies its batch.
        has_stepped: whether the optimizer has taken two steps, and so has all its memory.
    """

    trained: Trained
    optimizer: Optimizer
    divisor: Divisor
    is_whole: bool
    losses: LossValues
    label: BatchLabel
    has_stepped: bool


class _Result(NamedTuple):
    """The result of an exchange, which all ranks need.

    Args:
        missing: the indices of the tensors without a gradient.
        rates: the step's learning rates.
        has_statistics: whether the first rank has received new running statistics.
        is_skipped: whether the gradient of some machine is not finite.
        is_together: whether all machines are at the same batch.
        terms_differ: whether the machines' losses have different numbers of terms, and were not
            weighted accordingly.
        furthest: the `BatchLabel` of the furthest batch if the exchange was void; otherwise empty.
        missed: the number of steps that the other machines have taken, and this machine has not.
        counted: the machines whose parts are in the mean, if the step is split at the model.
    """

    missing: Sequence[int] = ()
    rates: Sequence[float | None] = ()
    has_statistics: bool = False
    is_skipped: bool = False
    is_together: bool = True
    terms_differ: bool = False
    furthest: Sequence[Any] = ()
    missed: int = 0
    counted: Sequence[int] = ()


class Exchanges:
    """Runs the exchanges of one process. All ranks of a machine must call it together.

    Args:
        data: the objects that follow the script's data.
        replica: the script's weights and optimizers.
        ranks: the ranks of this machine.
        drops: decides which batches are dropped.
        warnings: logs what the frames show.
    """

    def __init__(
        self,
        data: MachineData,
        replica: ScriptReplica,
        ranks: Ranks,
        drops: BatchDrops,
        warnings: StepWarnings,
    ) -> None:
        self._sweeps = data.sweeps
        self._choice = data.choice
        self._splitter = data.splitter
        self._replica = replica
        self._ranks = ranks
        self._drops = drops
        self._warnings = warnings

    def average(self, local: LocalGradient) -> StepOutcome | None:
        """Gives all ranks the mean gradient. Returns None if the other machines are gone.

        A void exchange is repeated until the other machines reach this batch, or until this machine
        must drop the batch.
        """
        gradient = self._describe(local)
        while (result := self._exchange(local, gradient)) is not None:
            if not result.furthest:
                return StepOutcome.SKIPPED if result.is_skipped else StepOutcome.TAKEN
            if (dropped := self._drops.drops(local.label)) is not None:
                return dropped
        return None

    def report_skip(self, trained: Trained, optimizer: Optimizer, notice: BatchLabel) -> None:
        """Tells the other machines that the script has skipped a batch."""
        local = LocalGradient(trained, optimizer, 0.0, False, LossValues(), notice, False)
        empty_gradient = Gradient(
            optimizer=trained.number,
            mean=trained.number,
            params=self._replica.means.by_number[trained.number].params,
            step=trained.counter.steps + 1,
            statistics=self._replica.statistics(trained),
            label=notice,
        )
        self._exchange(local, empty_gradient)

    def _describe(self, local: LocalGradient) -> Gradient:
        trained = local.trained
        divisor, scale = read_together([local.divisor, self._replica.loss_scale()])
        losses = local.losses.means()
        rates = [group.get("lr") for group in local.optimizer.param_groups]
        return Gradient(
            optimizer=trained.number,
            mean=trained.number,
            params=training_in(local.optimizer),
            step=trained.counter.steps + 1,
            divisor=divisor,
            is_whole=local.is_whole,
            is_scaled=scale > 1,
            rates=[None if rate is None else float(rate) for rate in rates],
            losses=(*losses.items(),),
            loss_scale=1.0 if scale == 1 or trained.counter.is_unscaled else scale,
            statistics=self._replica.statistics(trained),
            label=local.label,
            has_stepped=local.has_stepped,
            loss_key=next(iter(losses), None),
            loss_factor=local.losses.passes / scale,
        )

    def _exchange(self, local: LocalGradient, gradient: Gradient) -> _Result | None:
        """Runs one exchange on all ranks. Returns None if the other machines are gone."""
        fields = self._ranks.call(self._reduce, local, gradient)
        if fields is None:
            return None
        result = _Result(*fields)
        if result.furthest:
            self._drops.follow(BatchLabel(*result.furthest))
            return result
        self._drops.step_is_averaged(result.is_together)
        self._replica.step_is_averaged(local.trained, result.is_skipped, result.missed)
        if result.terms_differ:
            self._splitter.terms_have_differed()
        set_rates(local.optimizer, result.rates)
        if self._ranks.size > 1:
            self._replica.note_trained(local.trained)
            prepare_gradients(gradient.params, {*result.missing})
            statistics = gradient.statistics if result.has_statistics else []
            grads = [p.grad for p in gradient.params if p.grad is not None]
            self._ranks.broadcast([*grads, *statistics])
        if result.counted:
            self.complete_mean(local.trained, local.optimizer, result.counted)
        return result

    def complete_mean(self, trained: Trained, optimizer: Optimizer, counted: Sequence[int]) -> None:
        """Adds the parts of machines that are gone to the mean gradient of the others."""
        params = training_in(optimizer)
        scale = self._replica.removed_scale(trained)
        if self._splitter.complete_mean(counted, params, scale):
            self._ranks.average_gradients(params)

    def _reduce(self, stepper: Stepper, local: LocalGradient, gradient: Gradient) -> _Result | None:
        """Gives the first rank the mean gradient. Returns None if the other machines are gone."""
        means = self._replica.means
        if stepper.has_check(gradient.optimizer):
            gradient = gradient._replace(data=self._checksum_of_data())
        created = means.created
        reduced = stepper.all_reduce(gradient)
        if means.created != created:  # Other tensors may train now.
            self._replica.note_trained(local.trained)
        if stepper.manager.member.group is None:
            stepper.trains_alone()
        if reduced is None:
            return None
        frames = reduced.frames
        self._warnings.exchange_ends(frames, gradient.is_whole)
        if frames.is_void:
            return _Result(furthest=self._drops.furthest_in(frames, gradient.step))
        local.losses.write(frames.mean_of_losses())
        counted: Sequence[int] = ()
        if self._choice.splits_at_model and not reduced.is_skipped:
            counted = self._compare_parts(stepper, frames)
        return _Result(
            missing=frames.missing(),
            rates=_step_learning_rates(frames),
            has_statistics=reduced.has_statistics,
            is_skipped=reduced.is_skipped,
            is_together=check_same_batch(frames),
            terms_differ=not frames.have_same_label and _have_different_terms(frames),
            missed=frames.missed_steps().get(stepper.manager.member.machine, 0),
            counted=counted,
        )

    def _compare_parts(self, stepper: Stepper, frames: Frames) -> Sequence[int]:
        """Checks that all parts had the same loss. Returns their machines; () for a whole step."""
        infos = [frames.infos[machine] for machine in frames.counted]
        if any(info.is_whole for info in infos):
            return ()
        losses = [info.losses[0][1] for info in infos if info.losses and not info.is_scaled]
        stepper.manager.member.stop_splitting(self._splitter.why_unequal(losses))
        return [*frames.counted]

    def _checksum_of_data(self) -> int:
        latest_sweep = self._sweeps.latest_training_sweep()
        if latest_sweep is None or not (position := latest_sweep.position()).head_checksum:
            return 0
        return crc32(repr((position.size, position.classes, position.head_checksum)).encode())


def _have_different_terms(frames: Frames) -> bool:
    labels = [frames.headers[machine].batch for machine in frames.counted]
    has_same_batches = len({label.batches for label in labels}) == 1
    # A count of 0 means that the machines have already exchanged their counts.
    return has_same_batches and len({label.terms for label in labels} - {0}) > 1


def _step_learning_rates(frames: Frames) -> Sequence[float | None]:
    """Returns the learning rates of the first machine with a share, which cannot be a newcomer."""
    infos = [*frames.infos.values()]
    return ([info for info in infos if info.divisor] or infos)[0].rates
