"""What the machines compare in each round, and what the log says of the data.

Dividing a script's data rests on guesses. So each machine's note has a few numbers about its data,
and a mismatch is named once, with both values and the way out.
"""

from __future__ import annotations

import weakref
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from thinwire.base.heap import objects_of
from thinwire.base.warning import WarningName, log_warning
from thinwire.bucket.metadata import RoundMetadata
from thinwire.internals.torch import is_capturing
from thinwire.script.joined.data.loaders import DataPosition, MachineData
from thinwire.script.joined.data.roles import WAY_OUT, is_first_rank
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.hooked import innermost

SKETCH, SAMPLES = 64, 8
"""A round's sketch has up to so many bits: one for each of the first so many samples of a step."""
ALIKE, IN_A_ROW = 0.75, 3
"""Machines have the same samples if this part of the bits is equal, in so many sketches in a row.
By chance that happens once in 1e13 times."""
APART = 1.25
"""Rates that change differ if one is so many times the other: a scaler may have delayed one."""
TOTALS = ("T_max", "total_steps", "total_iters")
"""The attributes in which torch's schedulers keep their number of steps."""


@dataclass
class Tally:
    """Counts the samples of all machines.

    Args:
        trained: those that they have trained on.
        expected: how many if no machine had missed a round.
        repeated: those of steps that a machine had taken before, and took again after its return.
        was_away: whether some machine has stopped meanwhile.
    """

    trained: float = 0
    expected: float = 0
    repeated: float = 0
    was_away: bool = False


class DataChecks:
    """Compares this machine with the others, in the rounds of one optimizer.

    Args:
        data: this process's.
        tally: this process's, for all optimizers and phases.
        rounds: the optimizer's.
    """

    def __init__(self, data: MachineData, tally: Tally, rounds: ScriptRounds) -> None:
        self._data, self._tally, self._rounds = data, tally, rounds
        self._named: set[str] = set()
        self._means: list[Tensor] = []
        self._position: list[int] = []
        # For each other machine: the bits compared and the equal ones, of this sketch and of all.
        self._bits: dict[int, tuple[int, int]] = {}
        self._all_bits: dict[int, Counter[str]] = defaultdict(Counter)
        self._alike: dict[int, list[bool]] = {}
        self._earlier: Mapping[int, RoundMetadata] = {}
        self._furthest: Counter[int] = Counter()
        self._in_a_row: Counter[tuple[str, int]] = Counter()
        # The round and the epoch of the last evaluation, and how many in a row have had that round.
        self._scored, self._stale = (-1, 0), 0
        self._rates: list[float] = []
        self._watches_schedulers = self._in_step = False
        rounds.on_score.append(self._model_is_scored)

    def _warn(self, name: WarningName, kind: str, text: str, *values: object) -> None:
        if kind not in self._named and is_first_rank():
            self._named.add(kind)
            log_warning(name, f"{text}. {WAY_OUT}" if self._data.divides else text, *values)

    # This machine's note.

    def trains_on(self, inputs: Tensor) -> None:
        """Notes the input of a training pass, if no loader is known to divide it."""
        # Only a step's first pass: a second one may have the same input.
        is_first, self._in_step = not self._in_step, True
        if is_first and self._data.compares_batches and not is_capturing():
            rows = inputs[:SAMPLES]
            if sum(map(len, self._means)) < SKETCH + SAMPLES:
                # A sample's mean survives most augmentations, and costs no wait for the card.
                means = rows.reshape(len(rows), -1).mean(1, dtype=torch.float32)
                self._means.append(means - means.mean() if len(means) >= 4 else means)

    def step_ends(self) -> None:
        """Notes where the data is, while the pass that has given it is sure to exist."""
        self._in_step = False
        meets = self._rounds.runner.until_meeting <= self._rounds.worth
        if meets and (latest := self._data.latest()) is not None:
            self._position = [*latest.position()] if latest.is_divided else []
        if self._data.lines and not self._watches_schedulers and self._rounds.taken > 2:
            self._watches_schedulers = True
            for each in objects_of(LRScheduler, self._rounds.inner):
                if innermost(getattr(each, "optimizer", None)) is self._rounds.inner:  # type: ignore[arg-type]
                    # Not those of a LambdaLR, whose function may keep a whole model alive.
                    held = vars(each) if vars(each).keys() & TOTALS else {}
                    # When the function that trains returns, its schedule has ended.
                    weakref.finalize(each, _schedule_ended, weakref.ref(self), held)

    def completed(self, note: RoundMetadata) -> RoundMetadata:
        """Returns this machine's note with what it says of its data."""
        means, self._means, bits = self._means, [], ""
        if not self._rounds.evaluation.rollouts.is_first:  # That one is drawn before training.
            # Against the step before, so that a fixed position in the batch says nothing.
            pairs = [(a, b) for a, b in pairwise(means) if a.shape == b.shape]
            above = torch.cat([a > b for a, b in pairs]).tolist() if pairs else []
            bits = "".join(str(int(bit)) for bit in above[:SKETCH])
        self._rates += [rate for rate in note.rates[:1] if rate is not None]
        trained, self._data.trained, position, self._position = (
            self._data.trained,
            0,
            self._position,
            [],
        )
        sketch, hashes = int(f"1{bits}", 2) if bits else 0, hash("thinwire") % 997 + 1
        return replace(note, data=position, trained=trained, sketch=sketch, hashes=hashes)

    # The notes of all machines.

    def compare(self, notes: Mapping[int, RoundMetadata]) -> None:
        """Warns of what differs, after a round in which this machine has taken part."""
        machine, data = self._data.machine, self._data
        if (own := notes.get(machine)) is None:
            return
        for rank, note in notes.items():
            self._tally.trained += note.trained
            # A slower machine may have a round without a step.
            is_again = note.step + bool(note.slower) <= self._furthest[rank]
            self._tally.repeated += note.trained * is_again
            self._furthest[rank] = max(self._furthest[rank], note.step)
        if len(notes) == data.machines and all(n.trained or n.slower for n in notes.values()):
            # Not by this machine's share, which may have changed within the round.
            self._tally.expected += sum(note.trained for note in notes.values())
        elif data.lines:
            self._tally.expected += own.trained / data.split([*data.lines.values()][-1]).fraction
        for rank, other in notes.items():
            if rank == machine:
                continue
            if own.hashes != other.hashes != 0:
                self._warn(
                    "machines-differ",
                    "hashes",
                    "machines %d and %d have different values of PYTHONHASHSEED, so classes that "
                    "are numbered by a set differ. Give both the same value, or none",
                    machine, rank,
                )  # fmt: skip
            if own.data and other.data:
                positions = DataPosition(*own.data), DataPosition(*other.data)
                self._compare_positions(rank, *positions, own.step == other.step)
            self._compare_sketches(rank, own.sketch, other.sketch)
            self._compare_rates(rank, own, other)
        self._earlier = notes

    def _lasts(self, kind: str, rank: int, holds: bool) -> bool:
        """Returns whether something has held in this round and the one before."""
        self._in_a_row[kind, rank] = (self._in_a_row[kind, rank] + 1) * holds
        return self._in_a_row[kind, rank] > 1

    def _compare_positions(
        self, rank: int, own: DataPosition, other: DataPosition, at_one_step: bool
    ) -> None:
        machine, shapes = self._data.machine, self._data.shapes()
        in_step = own.steps == other.steps >= 0
        if own.began != other.began and not (in_step and at_one_step):
            return  # One has resumed, and is in another epoch.
        planned = [shapes[each].batch or 1 for each in (machine, rank)]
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
        elif own.batch * planned[1] != other.batch * planned[0]:
            self._warn(
                "machines-differ",
                "order",
                "machine %d has batches of %d, and machine %d of %d, but the data was divided in "
                "the ratio %d:%d. So their parts overlap: start a new run, with equal batches",
                machine, own.batch, rank, other.batch, *planned,
            )  # fmt: skip
        elif self._lasts("position", rank, in_step and abs(own.group - other.group) > 1):
            self._warn(
                "machines-differ",
                "order",
                "%d steps into an epoch, machine %d has read %.2g times as far in the data as "
                "machine %d. Let both accumulate equally many batches for a step",
                own.steps, machine, (own.group + 1) / (other.group + 1), rank,
            )  # fmt: skip
        elif own.group == other.group and 0 != own.head != other.head != 0:
            self._warn(
                "machines-differ",
                "order",
                "the machines read their data in different orders, so their parts overlap: at the "
                "same step, machine %d has a sample with checksum %x, and machine %d one with %x. "
                "Seed the sampler or the stream alike on both, and give both as many workers",
                machine, own.head, rank, other.head,
            )  # fmt: skip

    def _compare_sketches(self, rank: int, own: int, other: int) -> None:
        bits = own.bit_length() - 1
        # Inputs that are constant, or only grow, are alike on machines with different data, too.
        if (
            own.bit_length() != other.bit_length()
            or not bits / 8 < own.bit_count() - 1 < 7 * bits / 8
        ):
            return
        compared, equal = self._bits.get(rank, (0, 0))
        differ = (own ^ other).bit_count()
        compared, equal = compared + bits, equal + bits - differ
        self._all_bits[rank].update(compared=bits, equal=bits - differ)
        self._bits[rank] = compared, equal
        if compared >= SKETCH - SAMPLES:
            del self._bits[rank]
            alike = self._alike[rank] = self._alike.get(rank, [])[1 - IN_A_ROW :]
            alike.append(equal >= ALIKE * compared)
            if alike == [True] * IN_A_ROW:
                self._name_twins(rank)

    def _name_twins(self, rank: int) -> None:
        self._warn(
            "same-batches",
            "twins",
            "machines %s train on the same batches, so all but one add nothing. Read the data "
            "with a DataLoader, or let the script choose its part, or its seed, by the variables "
            "THINWIRE_MACHINE and THINWIRE_MACHINES",
            sorted([self._data.machine, rank]),
        )

    def _compare_rates(self, rank: int, own: RoundMetadata, other: RoundMetadata) -> None:
        before = [
            self._earlier.get(each, RoundMetadata()).rates for each in (self._data.machine, rank)
        ]
        limit = 1 + 1e-6 if before == [own.rates, other.rates] else APART
        in_step = own.step == other.step and not (own.slower or other.slower)
        pairs = zip(own.rates, other.rates, strict=False) if in_step else ()
        apart = [(a, b) for a, b in pairs if a and b and max(a / b, b / a) > limit]
        if apart and (self._lasts("rates", rank, True) or limit < APART):
            self._warn(
                "machines-differ",
                "rates",
                "at step %d the learning rate is %.3g on machine %d, and %.3g on machine %d, so "
                "they have decided differently. Give both the same rate, and draw or search for "
                "it before the first step",
                own.step, apart[0][0], self._data.machine, apart[0][1], rank,
            )  # fmt: skip
        elif not apart:
            self._lasts("rates", rank, False)

    def name_finished(self, finished: Mapping[int, int]) -> None:
        """Warns of machines whose scripts have ended at these steps, while this one goes on."""
        for rank, step in finished.items() if self._data.divides else ():
            self._warn(
                "uneven-end",
                f"end of {rank}",
                "machine %d has finished at step %d, and this script trains on at step %d. So they "
                "save different models, and that machine's part of the data is left out. Give both "
                "the same data and the same end",
                rank, step, self._rounds.taken,
            )  # fmt: skip

    def note_away(self, away: list[int]) -> None:
        """Takes the machines that have stopped, and says what becomes of their data."""
        away = [machine for machine in away if self._data.plan.steps[machine]]
        data, is_more = self._data, bool({*away} - {*self._data.away})
        data.away = away
        if is_more and data.lines and is_first_rank():
            self._tally.was_away = True
            shares = data.split([*data.lines.values()][-1]).shares
            log_warning(
                "machine-away",
                "step %d: while machine%s %s %s away, %.0f %% of each epoch's data is left out. "
                "The other machines take those samples in later epochs, in place of their own",
                self._rounds.taken, "s" * (len(away) > 1), ", ".join(map(str, away)),
                "are" if away[1:] else "is", 100 * sum(shares[m] for m in away),
            )  # fmt: skip

    # What this machine sees by itself.

    def _model_is_scored(self) -> None:
        rounds, data = self._rounds, self._data
        # An evaluation waits for the rounds on their way, so those that have begun count.
        before, self._scored = self._scored, (rounds.runner.begun, data.epochs)
        is_stale = before[0] == self._scored[0] and rounds.worker.ahead
        self._stale = (self._stale + 1) * is_stale
        # Scripts decide by the score of an epoch; within one, a single repeat is harmless.
        # Without a loader, the first rollouts of a script look like evaluations.
        is_clear = rounds.taken > 2 * IN_A_ROW and not data.activity.has_rollouts
        matters = data.activity.has_loader or (data.divides and is_clear)
        if matters and self._stale >= (1 if before[1] != data.epochs else 2):
            self._warn(
                "local-score",
                "stale",
                "the evaluation at step %d scores the same model as the one before, since no round "
                "lay between them. A script that stops early, or lowers its rate, by that score "
                "does so too soon: give an --H that divides the steps between two evaluations",
                rounds.taken,
            )

    def check_schedule(self, scheduler: Mapping[str, Any] | None) -> None:
        """Warns if the rate was cut short; `scheduler` has the attributes of one that has ended."""
        data, rates = self._data, self._rates
        is_slower = data.plan.steps[data.machine] < max(data.plan.steps)  # It has the run's rate.
        if not data.lines or self._rounds.state_keeper.run_has_ended or is_slower:
            return
        fraction = data.split([*data.lines.values()][-1]).fraction
        total = next((n for name in TOTALS if (n := (scheduler or {}).get(name))), 0)
        if total:
            steps = (scheduler or {})["last_epoch"]
            is_short = 2 * steps > self._rounds.taken and abs(steps / total / fraction - 1) < 0.1
            where = f"at step {steps:,} of {total:,}"
        else:
            # A rate that changes in every round goes by steps, and not by epochs.
            moves = len(set(rates[-3:])) == 3 and len(rates) > 2 * data.epochs > 0
            is_short = moves and rates[-1] > 0.2 * max(rates) and not data.roles.length_was_used
            where = f"at {rates[-1] / max(rates):.0%} of its highest rate" if is_short else ""
        if is_short:
            self._warn(
                "loader-guess",
                "schedule",
                "the schedule of the learning rate was cut short %s: an epoch has only %.0f %% of "
                "its steps here. If the script computes them from the dataset's size, use "
                "len(loader)",
                where, 100 * fraction,
            )  # fmt: skip

    def training_ends(self, is_last: bool) -> None:
        """Names what only the end shows; `is_last` if no other optimizer has rounds."""
        self.check_schedule(None)
        for rank, bits in self._all_bits.items():
            # A run that was too short for three sketches needs a closer match.
            if bits["equal"] >= 0.9 * bits["compared"] >= 40:
                self._name_twins(rank)
        tally, roles = self._tally, [*self._data.lines.values()]
        if not (is_last and tally.trained and is_first_rank()):
            return
        text = f"the machines together have trained on {tally.trained:,.0f} samples"
        if self._rounds.round > self._rounds.stats.rounds:
            text = f"in the rounds that this process took part in, {text}"
        if len(roles) == 1 and roles[0].size:
            text += (
                f", {tally.trained / roles[0].size:.3g} times the {roles[0].size:,} of the loader"
            )
        missed = 1 - (tally.trained - tally.repeated) / max(tally.expected, 1)
        if warns := missed > (0.005 if tally.was_away or tally.repeated else 0.05):
            text += f". Machines that were away have left out {missed:.0%} of these epochs' data"
            if tally.repeated:
                text += f", and have repeated {tally.repeated:,.0f} samples after their return"
        log_warning("machine-away", "%s", text, mild=not warns)
        tally.trained = tally.expected = tally.repeated = 0


def _schedule_ended(checks: weakref.ref[DataChecks], scheduler: Mapping[str, Any]) -> None:
    if (alive := checks()) is not None:
        alive.check_schedule(scheduler)
