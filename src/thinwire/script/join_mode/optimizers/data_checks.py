"""Checks in each round that the machines' data is consistent, and logs how much was trained on.

Sharding an unchanged script's data relies on heuristics. So each machine's round metadata carries a
few numbers about its data. A mismatch is reported once, with both values and how to fix it.
A mismatch that proves that machines train on the same samples ends the run; see overlap.py.

A *sketch* is a short bit string that summarizes a round's inputs, and a *probe* summarizes a few
samples of the dataset. Here `rank` is another machine's number. A *round* is the exchange of
updates after some local steps, and a *sweep* is one iteration over a loader.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from thinwire.base.ending import has_failed
from thinwire.base.heap import objects_of
from thinwire.base.private_apis.torch import is_capturing
from thinwire.base.warning import WarningName, log_warning
from thinwire.coordination.plans.shards import Shard
from thinwire.local_steps.store_rounds.metadata import DataEvidence, RoundMetadata
from thinwire.script.checks.comparison import OTHER_STEP
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.data.records import DataPosition
from thinwire.script.join_mode.data.sample_counts import SampleCounts
from thinwire.script.join_mode.optimizers.overlap import (
    MAX_SKETCH_BITS,
    SKETCH_SAMPLES_PER_STEP,
    Overlap,
)
from thinwire.script.join_mode.watch.advice import SEED_HINT, own_data_hint
from thinwire.script.join_mode.watch.content import Probe, differing_samples
from thinwire.script.join_mode.watch.roles import is_first_rank
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.hooked import innermost

MAX_CHANGING_LR_RATIO = 1.25
"""Changing learning rates may differ by this factor, since a gradient scaler may delay one."""
STARTUP_STEPS = 6
"""In a script without a loader, what looks like an evaluation is ignored for this many steps."""
NOT_ABOUT_SHARDING = ("hashes", "rates", "stale", "chosen")
"""The kinds of warnings against which --own-data does not help."""
SAME_BATCHES = (
    "machines %s train on the same batches, so all but one add nothing. Read the data with a "
    "DataLoader, or let the script choose its part, or its seed, by the variables "
    "THINWIRE_MACHINE and, with --machines, THINWIRE_MACHINES"
)
TRAINED_LATER = ". In later epochs the shards rotate, so the other machines train on those samples"
TOTAL_STEPS_ATTRIBUTES = ("T_max", "total_steps", "total_iters")
"""The attributes in which torch's schedulers keep their total number of steps."""


class DataChecks:
    """Compares this machine's data with that of the others, in the rounds of one optimizer.

    `StateInStore` calls `sketch_inputs` in each training pass, `step_ends` after each step,
    `take_evidence` when a round begins, and `compare` with that round's metadata. `compare` runs on
    the first rank alone, and perhaps in the round's thread.

    Args:
        data: this process's `MachineData`.
        tally: this process's sample counts, which all optimizers and phases share.
        rounds: the optimizer's rounds.

    Attributes:
        error: why this machine must stop training; "" if nothing is wrong.
    """

    def __init__(self, data: MachineData, tally: SampleCounts, rounds: ScriptRounds) -> None:
        self._data = data
        self._sample_counts = tally
        self._rounds = rounds
        self._warned: set[str] = set()
        self._sample_means: list[Tensor] = []
        self._position: list[int] = []
        self._overlaps: dict[int, Overlap] = {}
        self._sent_probe: Probe = []
        self.error = ""
        self._previous_metadata: Mapping[int, RoundMetadata] = {}
        self._highest_step: Counter[int] = Counter()
        self._streaks: Counter[tuple[str, int]] = Counter()
        # The round and the epoch of the last evaluation, and how many in a row repeated that round.
        self._last_eval_round = -1
        self._last_eval_epoch = 0
        self._stale_evaluations = 0
        self._learning_rates: list[float] = []
        self._watches_schedulers = False
        self._step_has_forward = False
        rounds.on_score.append(self._check_stale_evaluation)

    def _warn(self, name: WarningName, kind: str, text: str, *values: object) -> None:
        """Logs a warning on the machine's first rank, once for each `kind`."""
        if kind not in self._warned and is_first_rank():
            self._warned.add(kind)
            if self._data.division.sharding_enabled and kind not in NOT_ABOUT_SHARDING:
                text = f"{text}. {own_data_hint()}"
            log_warning(name, text, *values)

    def _refuse(self, text: str) -> None:
        """Makes the script's next step raise an error."""
        self.error = self.error or f"{text}. {own_data_hint()}"

    def _newest_shard(self) -> Shard:
        """Returns this machine's shard of the newest sharded loader, which must exist."""
        return self._data.division.current_shard(
            list(self._data.division.sharded_loaders.values())[-1]
        )

    # This machine's round metadata.

    def sketch_inputs(self, inputs: Tensor) -> None:
        """Adds the input of a training forward pass to the sketch, unless a loader shards it."""
        # Only a step's first forward pass counts, since a second one may have the same input.
        is_first = not self._step_has_forward
        self._step_has_forward = True
        if is_first and self._data.samples.may_repeat and not is_capturing():
            rows = inputs[:SKETCH_SAMPLES_PER_STEP]
            if sum(map(len, self._sample_means)) < MAX_SKETCH_BITS + SKETCH_SAMPLES_PER_STEP:
                # A sample's mean survives most augmentations, and needs no sync with the GPU.
                means = rows.reshape(len(rows), -1).mean(1, dtype=torch.float32)
                # Centering removes what a batch has in common, if it has enough samples.
                self._sample_means.append(means - means.mean() if len(means) >= 4 else means)

    def step_ends(self) -> None:
        """Records the position in the data now, while the sweep is certain to be alive."""
        self._step_has_forward = False
        is_round_due = self._rounds.runner.until_meeting <= self._rounds.worth
        remaining, total = self._data.sweeps.batches_of_epoch() or (0, 0)
        may_close = total and not remaining  # An epoch's end may bring an early round.
        latest = self._data.sweeps.latest_training_sweep() if is_round_due or may_close else None
        if latest is not None:
            self._position = list(latest.position()) if latest.is_sharded else []
        if (
            self._data.division.sharded_loaders
            and not self._watches_schedulers
            and self._rounds.script_steps > 2
        ):
            self._watches_schedulers = True
            for scheduler in objects_of(LRScheduler, self._rounds.inner):
                if innermost(getattr(scheduler, "optimizer", None)) is self._rounds.inner:  # type: ignore[arg-type]
                    # A LambdaLR's attributes are not kept: its function may keep a model alive.
                    has_total = vars(scheduler).keys() & TOTAL_STEPS_ATTRIBUTES
                    attributes = vars(scheduler) if has_total else {}
                    # The scheduler is freed when the training function returns, so it has ended.
                    weakref.finalize(scheduler, _on_scheduler_freed, weakref.ref(self), attributes)

    def take_evidence(self, rates: Sequence[float | None]) -> DataEvidence:
        """Returns and resets this machine's evidence about its data, and records `rates`."""
        sketch = self._take_sketch()
        self._learning_rates += [rate for rate in rates[:1] if rate is not None]
        trained = self._data.samples.take_trained()
        position = self._position
        self._position = []
        hashes = hash("thinwire") % 997 + 1  # It depends on PYTHONHASHSEED, and is never 0.
        digests = self._data.samples.take_digests()
        probe = self._newest_probe()
        new_probe = () if probe is self._sent_probe else probe
        self._sent_probe = probe
        return DataEvidence(position, trained, sketch, hashes, new_probe, digests)

    def _newest_probe(self) -> Probe:
        return next(reversed(self._data.samples.probes.values()), [])

    def _take_sketch(self) -> int:
        """Returns this round's sketch behind a leading 1 bit, or 0, and starts the next one."""
        means = self._sample_means
        self._sample_means = []
        if self._rounds.evaluation.rollouts.is_first:
            return 0  # The first rollout is sampled before training, so it is equal everywhere.
        # Each bit compares two consecutive steps, so a fixed position in the batch has no effect.
        pairs = [(a, b) for a, b in pairwise(means) if a.shape == b.shape]
        is_greater = torch.cat([a > b for a, b in pairs]).tolist() if pairs else []
        bits = "".join(str(int(bit)) for bit in is_greater[:MAX_SKETCH_BITS])
        return int(f"1{bits}", 2) if bits else 0

    # The round metadata of all machines.

    def compare(self, metadata: Mapping[int, RoundMetadata]) -> None:
        """Warns of differences between the machines, if this one has taken part in the round."""
        machine = self._data.machine
        own = metadata.get(machine)
        if own is None:
            return
        self._count_samples(own, metadata)
        for rank, other in metadata.items():
            if rank == machine:
                continue
            if other.data.hashes not in (0, own.data.hashes):
                self._warn(
                    "machines-differ",
                    "hashes",
                    "machines %d and %d hash strings differently, so classes that are numbered by "
                    "a set differ. Sort such sets; or give both the same PYTHONHASHSEED, or none",
                    machine, rank,
                )  # fmt: skip
            if own.data.position and other.data.position:
                positions = DataPosition(*own.data.position), DataPosition(*other.data.position)
                self._compare_positions(rank, *positions, own.script.step == other.script.step)
            self._compare_samples(rank, own, other)
            self._compare_learning_rates(rank, own, other)
            self._compare_choices(rank, own, other)
        self._previous_metadata = metadata

    def _compare_choices(self, rank: int, own: RoundMetadata, other: RoundMetadata) -> None:
        """Warns if two machines with equal epochs made their last save after different epochs."""
        has_same_epoch = own.script.epoch and own.script.epoch == other.script.epoch
        is_comparable = has_same_epoch and own.script.saved and other.script.saved
        if is_comparable and own.script.saved != other.script.saved:
            self._warn(
                "different-saves",
                "chosen",
                "machines %d and %d have chosen different epochs to save or copy their model: the "
                "last ended at steps %d and %d. %s",
                self._data.machine, rank, own.script.saved, other.script.saved,
                OTHER_STEP.format(noun="machine"),
            )  # fmt: skip

    def _count_samples(self, own: RoundMetadata, metadata: Mapping[int, RoundMetadata]) -> None:
        """Adds a round's samples to the sample counts."""
        if self._data.division.splits_steps:
            trained = sum(entry.data.trained for entry in metadata.values())
            covered = sum(self._data.division.fractions[machine] for machine in metadata)
            self._sample_counts.trained += trained
            self._sample_counts.expected += trained / (covered or 1)
            return
        for rank, entry in metadata.items():
            self._sample_counts.trained += entry.data.trained
            if entry.script.lead:  # Only a slower machine has one; its round may have no step.
                is_repeat = entry.script.step < self._highest_step[rank]
            else:
                is_repeat = entry.script.step <= self._highest_step[rank]
            if is_repeat:
                self._sample_counts.repeated += entry.data.trained
            self._highest_step[rank] = max(self._highest_step[rank], entry.script.step)
        all_present = len(metadata) == self._data.machines
        if all_present and all(m.data.trained or m.script.lead for m in metadata.values()):
            # This machine's fraction is not used here, since it may have changed within the round.
            self._sample_counts.expected += sum(entry.data.trained for entry in metadata.values())
        elif self._data.division.sharded_loaders and (
            fraction := self._data.division.fractions[self._data.machine]
        ):
            self._sample_counts.expected += own.data.trained / fraction

    def _update_streak(self, kind: str, rank: int, holds: bool) -> bool:
        """Records whether a condition holds, and returns whether it has held twice in a row."""
        if holds:
            self._streaks[kind, rank] += 1
        else:
            self._streaks[kind, rank] = 0
        return self._streaks[kind, rank] > 1

    def _compare_positions(
        self, rank: int, own: DataPosition, other: DataPosition, same_global_step: bool
    ) -> None:
        """Warns if machine `rank` has other data than this machine, or reads it in another way.

        A batch size that keeps differing from the one that the data was sharded for is refused.
        """
        machine = self._data.machine
        shapes = self._data.division.shapes()
        same_epoch_step = own.steps >= 0 and own.steps == other.steps  # -1 after a resume.
        if own.epoch != other.epoch and not (same_epoch_step and same_global_step):
            return  # One machine has resumed, and is in another epoch.
        own_planned = shapes[machine].batch or 1
        other_planned = shapes[rank].batch or 1
        # A *group* is a run of batches that the machines divide; its *head* is its first sample.
        has_drifted = same_epoch_step and abs(own.group - other.group) > 1
        heads_are_known = own.head_checksum != 0 and other.head_checksum != 0
        heads_differ = heads_are_known and own.head_checksum != other.head_checksum
        has_other_ratio = own.batch_size * other_planned != other.batch_size * own_planned
        is_lasting = self._update_streak("batches", rank, has_other_ratio)
        if own.size != other.size:
            self._warn(
                "machines-differ",
                "order",
                "the machines' training data differ: machine %d has %s samples, and machine %d has "
                "%s. Copy the same data to both",
                machine, f"{own.size:,}", rank, f"{other.size:,}",
            )  # fmt: skip
        elif own.classes != other.classes:
            self._warn(
                "machines-differ",
                "order",
                "the machines' training data differ: the `classes` of the dataset have checksum "
                "%x on machine %d, and %x on machine %d. Copy the same data to both",
                own.classes, machine, other.classes, rank,
            )  # fmt: skip
        elif has_other_ratio:
            text = (
                f"machine {machine} has batches of {own.batch_size}, and machine {rank} of "
                f"{other.batch_size}, but the data was sharded in the ratio {own_planned}:"
                f"{other_planned}. So their parts overlap: start a new run, with batch sizes that "
                "fit each machine's memory from the first step on"
            )
            # A machine that has kept its batch size has its own shard, and may train on.
            if is_lasting and own.batch_size != own_planned:
                self._refuse(text)
            else:
                self._warn("machines-differ", "order", "%s", text)
        elif self._update_streak("position", rank, has_drifted):
            self._warn(
                "machines-differ",
                "order",
                "%d steps into an epoch, machine %d has read %.2g times as far in the data as "
                "machine %d. Let both accumulate equally many batches for a step",
                own.steps, machine, (own.group + 1) / (other.group + 1), rank,
            )  # fmt: skip
        elif own.group == other.group and heads_differ:
            self._warn(
                "machines-differ",
                "order",
                "the machines read their data in different orders, so their parts overlap: at the "
                "same step, machine %d has a sample with checksum %x, and machine %d one with %x. "
                "Use the same seed for the sampler or the stream on both, and the same num_workers",
                machine, own.head_checksum, rank, other.head_checksum,
            )  # fmt: skip

    def _compare_samples(self, rank: int, own: RoundMetadata, other: RoundMetadata) -> None:
        """Refuses or warns if machine `rank` has the same batches; warns if its dataset differs."""
        overlap = self._overlaps.get(rank)
        # Evidence from before a restart of that machine (a new incarnation) is discarded.
        if overlap is None or overlap.incarnation != other.sender.incarnation:
            overlap = self._overlaps[rank] = Overlap(other.sender.incarnation)
        overlap.add(own.data, other.data)
        if overlap.is_proven and self._data.division.sharding_enabled:
            self._refuse(SAME_BATCHES % sorted([self._data.machine, rank]))
        elif overlap.is_likely:
            self._warn_of_same_batches(rank)
        # A position begins with the size of the dataset, or is empty.
        if other.data.probe and [*own.data.position[:1]] == [*other.data.position[:1]]:
            self._compare_content(rank, [*other.data.probe])

    def _compare_content(self, rank: int, other: Probe) -> None:
        """Warns unless another machine's dataset matches a dataset that this machine trained on."""
        counts = [differing_samples(own, other) for own in list(self._data.samples.probes.values())]
        differing, compared = min(counts, default=(0, 0))
        if compared > 0 and 2 * differing >= compared:
            self._warn(
                "machines-differ",
                "content",
                "the machines' training data differ: of %d samples with the same indices, %d have "
                "different content on machine %d than on machine %d. If they are the same files in "
                "another order, as os.listdir and glob return them, each epoch leaves some out and "
                "has others twice: sort their list. Otherwise copy the same data to both, with the "
                "same line endings and encoding. %s",
                compared, differing, self._data.machine, rank, SEED_HINT,
            )  # fmt: skip

    def _warn_of_same_batches(self, rank: int) -> None:
        self._warn("same-batches", "twins", SAME_BATCHES, sorted([self._data.machine, rank]))

    def _compare_learning_rates(self, rank: int, own: RoundMetadata, other: RoundMetadata) -> None:
        """Warns if machine `rank` has different learning rates than this one at the same step."""
        machine = self._data.machine
        previous = [
            self._previous_metadata.get(m, RoundMetadata()).script.rates for m in (machine, rank)
        ]
        are_constant = previous == [own.script.rates, other.script.rates]
        max_ratio = 1 + 1e-6 if are_constant else MAX_CHANGING_LR_RATIO
        same_step = own.script.step == other.script.step and not (
            own.script.lead or other.script.lead
        )
        pairs = zip(own.script.rates, other.script.rates, strict=False) if same_step else ()
        mismatches = [(a, b) for a, b in pairs if a and b and max(a / b, b / a) > max_ratio]
        # Changing rates must differ in two consecutive rounds; constant ones are reported at once.
        is_persistent = self._update_streak("rates", rank, bool(mismatches))
        if mismatches and (is_persistent or are_constant):
            own_rate, other_rate = mismatches[0]
            self._warn(
                "machines-differ",
                "rates",
                "at step %d the learning rate is %.3g on machine %d, and %.3g on machine %d, so "
                "their scripts have made different decisions. Give both the same rate, seed any "
                "search that samples it, and let a scheduler follow a validation score, not the "
                "training loss",
                own.script.step, own_rate, machine, other_rate, rank,
            )  # fmt: skip

    def warn_of_finished_machines(self, finished: Mapping[int, int]) -> None:
        """Warns of machines that finished while this one continues, given the last step of each."""
        if not self._data.division.sharding_enabled:
            return
        for rank, step in finished.items():
            self._warn(
                "uneven-end",
                f"end of {rank}",
                "machine %d has finished at step %d, and this script trains on at step %d. So they "
                "save different models, and that machine's part of the data is left out. Give both "
                "the same data and the same number of steps",
                rank, step, self._rounds.script_steps,
            )  # fmt: skip

    def record_absent_machines(self, absent: list[int]) -> None:
        """Records which machines have stopped, and logs what happens to their shards."""
        data = self._data
        # A machine that takes no part in the plan has no shard that could be missed.
        absent = [machine for machine in absent if data.division.plan.steps[machine]]
        absent = [machine for machine in absent if data.division.fractions[machine]]
        newly_absent = set(absent) - set(data.sweeps.absent_machines)
        data.sweeps.set_absent_machines(absent)
        if newly_absent and data.division.sharded_loaders and is_first_rank():
            self._sample_counts.had_absence = True
            fractions = data.division.fractions
            is_plural = len(absent) > 1
            log_warning(
                "machine-away",
                "step %d: while machine%s %s %s away, %.0f %% of each epoch's data is left out%s",
                self._rounds.script_steps,
                "s" if is_plural else "",
                ", ".join(map(str, absent)),
                "are" if is_plural else "is",
                100 * sum(fractions[machine] for machine in absent),
                TRAINED_LATER,
            )

    # Checks that need no other machine.

    def _check_stale_evaluation(self) -> None:
        """Warns if consecutive evaluations see the same global model, with no round in between."""
        rounds = self._rounds
        data = self._data
        # An evaluation waits for the rounds in flight, so all rounds that have begun count.
        is_same_round = rounds.runner.begun == self._last_eval_round
        is_new_epoch = data.sweeps.completed_epochs != self._last_eval_epoch
        self._last_eval_round = rounds.runner.begun
        self._last_eval_epoch = data.sweeps.completed_epochs
        if is_same_round and rounds.worker.ahead:
            self._stale_evaluations += 1
        else:
            self._stale_evaluations = 0
        # Without a loader, a script's first rollouts look like evaluations.
        is_past_start = rounds.script_steps > STARTUP_STEPS
        is_real_evaluation = is_past_start and not data.activity.has_rollouts
        matters = data.activity.has_loader or (
            data.division.sharding_enabled and is_real_evaluation
        )
        # Scripts make decisions from an epoch's score. Within an epoch, one repeat is harmless.
        min_stale = 1 if is_new_epoch else 2
        if matters and self._stale_evaluations >= min_stale:
            self._warn(
                "local-score",
                "stale",
                "the evaluation at step %d scores the same model as the one before, since no round "
                "took place between them. Early stopping or a scheduler that follows this score "
                "will act too soon: give an --H that divides the steps between two evaluations",
                rounds.script_steps,
            )

    def check_schedule(self, scheduler: Mapping[str, Any] | None) -> None:
        """Warns if sharding has ended training before the end of the learning rate schedule.

        Args:
            scheduler: the attributes of a scheduler that has ended. Without a total number of steps
                in them, the check uses the learning rates of the past rounds.
        """
        data = self._data
        rates = self._learning_rates
        # A slower machine follows the run's learning rate, and not its own schedule.
        is_slower = data.division.plan.steps[data.machine] < max(data.division.plan.steps)
        if (
            not data.division.sharded_loaders
            or self._rounds.state_keeper.run_has_ended
            or is_slower
        ):
            return
        if data.division.splits_steps:
            return
        shard = self._newest_shard()
        fraction = shard.fraction
        attributes = scheduler or {}
        totals = (attributes.get(name) for name in TOTAL_STEPS_ATTRIBUTES)
        total = next((value for value in totals if value), 0)
        if total:
            steps = attributes["last_epoch"]
            # A scheduler that steps once per epoch has a far lower count than the script.
            counts_steps = 2 * steps > self._rounds.script_steps
            # Earlier epochs may have had another ratio of steps.
            earlier = (
                replace(shard, steps=plan.steps).fraction for plan in data.division.plans[:-1]
            )
            fractions = [fraction, *earlier]
            # The shard explains the early end if the schedule got about as far as its fraction.
            is_explained = 0.9 * min(fractions) < steps / total < 1.1 * max(fractions)
            is_cut_short = counts_steps and is_explained and steps < total
            where = f"at step {steps:,} of {total:,}"
        else:
            # A rate that changes in every round depends on steps, and not on epochs.
            changes_each_round = len(set(rates[-3:])) == 3
            epochs = data.sweeps.completed_epochs
            counts_steps = changes_each_round and epochs > 0 and len(rates) > 2 * epochs
            is_still_high = counts_steps and rates[-1] > 0.2 * max(rates)
            is_cut_short = is_still_high and not data.roles.length_was_used
            where = f"at {rates[-1] / max(rates):.0%} of its highest rate" if is_cut_short else ""
        if is_cut_short:
            self._warn(
                "loader-guess",
                "schedule",
                "the schedule of the learning rate was cut short %s: an epoch has only %.0f %% of "
                "its steps here. If the script computes them from the dataset's size, use "
                "len(loader)",
                where, 100 * fraction,
            )  # fmt: skip

    def training_ends(self, is_last: bool) -> None:
        """Runs the final checks, and logs the sample count if no other optimizer has rounds."""
        self.check_schedule(None)
        if self.error and not has_failed():  # The error was never raised, or the script caught it.
            log_warning("same-batches", "%s", self.error)
        for rank, overlap in self._overlaps.items():
            if overlap.was_likely_throughout and not self.error:
                self._warn_of_same_batches(rank)
        tally = self._sample_counts
        roles = list(self._data.division.sharded_loaders.values())
        if not (is_last and tally.trained and is_first_rank()):
            return
        text = f"the machines together have trained on {tally.trained:,.0f} samples"
        if self._rounds.round > self._rounds.stats.rounds:
            text = f"in the rounds that this process took part in, {text}"
        if len(roles) == 1 and roles[0].size:
            size = roles[0].size
            text += f", {tally.trained / size:.3g} times the {size:,} of the loader"
        missed = tally.missed
        tolerance = 0.005 if tally.had_absence or tally.repeated else 0.05
        has_missed_data = missed > tolerance
        if has_missed_data:
            text += f". Machines that were away have left out {missed:.0%} of these epochs' data"
            if tally.repeated:
                text += f", and have repeated {tally.repeated:,.0f} samples after their return"
        log_warning("machine-away", "%s", text, mild=not has_missed_data)
        tally.trained = tally.expected = tally.repeated = 0


def _on_scheduler_freed(reference: weakref.ref[DataChecks], scheduler: Mapping[str, Any]) -> None:
    checks = reference()
    if checks is not None:
        checks.check_schedule(scheduler)
