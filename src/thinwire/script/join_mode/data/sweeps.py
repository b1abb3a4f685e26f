"""Follows one sweep over a loader, and gives the script this machine's part of its batches.

A *sweep* is one iteration over a loader. It *trains* if the script trains on its batches, which
guess.py finds out. It is then *split*, so that each machine computes a part of every step, or
*sharded*, so that each machine gets other batches. Its *source* is the loader's batch sampler, or
the iterator of a *stream* (an `IterableDataset`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from itertools import islice
from operator import length_hint
from typing import Any

import torch

from thinwire.base.private_apis.torch import is_restoring_loader
from thinwire.base.system import REAL
from thinwire.coordination.plans.plan import Slot
from thinwire.coordination.plans.shards import shard_lengths
from thinwire.errors import ConfigError
from thinwire.script.closing.epochs import FETCHES, BatchCount
from thinwire.script.join_mode.data.cutting import SweepCut
from thinwire.script.join_mode.data.division import reading_ranks
from thinwire.script.join_mode.data.facts import LoaderFacts, checksum_of
from thinwire.script.join_mode.data.guess import (
    MAX_BATCHES_WITHOUT_STEP,
    MAX_INTERLEAVED_BATCHES,
    TrainingGuess,
)
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.data.records import DataPosition
from thinwire.script.join_mode.data.sampler import ShardingSampler
from thinwire.script.join_mode.data.seeds import SweepSeeds
from thinwire.script.join_mode.watch.activity import SavedPosition
from thinwire.script.join_mode.watch.advice import own_data_hint
from thinwire.script.join_mode.watch.caches import cache_in_loop
from thinwire.script.join_mode.watch.content import DIGESTED_BATCHES, Probe, samples_in
from thinwire.script.join_mode.watch.generators import IsolatedRNGState
from thinwire.script.join_mode.watch.roles import is_first_rank, sampler_chain
from thinwire.script.join_mode.watch.source import SAVED_HEAD_BATCHES, SourceReader

SKIPPED_TOO_FEW = (
    "has yielded all its batches to a loop that did not train. If that was to skip batches after a "
    "resume, the script has skipped too few of this machine's batches. %s"
)
WITHHELD_SAMPLES = (
    "was expected to train, and has yielded its samples in smaller batches and another order. To "
    "evaluate, read it under torch.no_grad()"
)
OTHER_ORDER = (
    "was expected to train, and has yielded its batches in another order. To predict, read it "
    "under torch.no_grad(). %s"
)
STREAM_REPEATS = (
    "has resumed its stream at an earlier position than before, so samples train twice. All "
    "machines read the whole stream: count the samples of all of them, or save the stream's own "
    "state. %s"
)


class _Stage(Enum):
    NEW = auto()
    STARTED = auto()
    ENDED = auto()


class LoaderSweep(Iterator[Any]):
    """One sweep over a loader, from `iter(loader)` to its end.

    The loader's iterator uses this object as its batch sampler, and calls `fetch` for each batch.
    So each batch passes twice: `__next__` issues its indices, and `fetch` gives it to the script,
    later if workers prefetch. `_start`, `_confirm_training` and `_end` each take effect only once.

    Args:
        data: the objects that follow the script's data.
        loader: the loader.
        source: the loader's batch sampler; for a stream, an iterator over its batches.
        skips: how many batches of this machine's shard were already trained on.

    Attributes:
        role: what is known of the loader's use.
        epoch: the value of `Activity.epochs` when the sweep was created.
    """

    def __init__(self, data: MachineData, loader: Any, source: Any, skips: int) -> None:
        activity = data.activity
        role = self.role = data.roles.of(loader)
        self._data = data
        # Without collation or workers, a stream may reuse one buffer for all its batches.
        clones = role.is_stream and loader.batch_size is None and not loader.num_workers
        self._reader = SourceReader(source, clones)
        # Machines identify a batch by its position, so all must get their batches in one order.
        loader.in_order = True
        self._generator = getattr(sampler_chain(loader)[-1], "generator", None)
        has_own_rng = self._generator is not None
        if data.division.wants_split and hasattr(loader, "state_dict") and has_own_rng:
            self._reader.open()  # torchdata shuffles before it draws its workers' seed.
            self._generator = None
        with data.sweeps.inside_loader:
            self._facts = LoaderFacts.of(loader, source, role.is_stream)
        # A script that resumes in the middle of an epoch gets that epoch's order again.
        self._resumed_from = activity.loaded_position()
        self.epoch = activity.epochs
        self._steps_at_start = activity.counts.steps
        self._rotation = data.sweeps.next_rotation(role)
        self._stage = _Stage.NEW
        # The batches that were skipped, and those that were issued to the loader, with the skipped.
        self._skips = skips
        self._issued = 0
        self._stream_requests = 0
        self._count = BatchCount()
        self._unconfirmed_samples = 0
        self._lengths_by_plans: dict[int, int] = {}
        self._guess = TrainingGuess(role, data.roles, activity, data.sweeps)
        # A script may restart a second loader, whose batch it pairs with the part that it holds.
        is_new_loop = self._guess.stack not in role.sweep_trained
        if role.trains and is_new_loop and data.splitter.holds_untrained_part:
            self._guess.assume(trains=True)
        self._seeds = SweepSeeds(data, role, self.epoch, self._resumed_from)
        first = Slot(self.epoch, 0, self._facts.length)
        self._split = SweepCut(data, role, self._guess, first, knows_places=bool(self.place))
        prospect = self._guess.prospect
        self._sampler = self._new_sampler(prospect.is_expected)
        # The loader now draws its workers' seed, which is one of the script's own random numbers.
        if not prospect.is_certain or activity.script_rng is not None:
            activity.on_evaluation_begin(ends_visibly=True)
        if role.is_stream and prospect.is_expected and loader.num_workers:
            self._seeds.agree_on_rng()

    def _new_sampler(self, expected: bool) -> ShardingSampler:
        # A method of this sweep would keep it alive, but `__del__` detects its end.
        shard_at = partial(self._data.division.shard_at, self.role, self.epoch, self._rotation)
        # A stream's deferred batches hold data and not just indices, so their number is limited.
        max_deferred = MAX_BATCHES_WITHOUT_STEP if self.role.is_stream else math.inf
        is_sharded = expected and self.is_sharded
        drops_last = self._facts.drops_last
        return ShardingSampler(self._reader, shard_at, drops_last, is_sharded, max_deferred)

    @property
    def trains(self) -> bool:
        """Whether the script was seen to train on the batches of this sweep."""
        return self._guess.is_confirmed

    @property
    def is_sharded(self) -> bool:
        """Whether this sweep is sharded or split if it trains."""
        return self._data.division.divides(self.role)

    def is_training_sweep(self) -> bool | None:
        """Returns whether this sweep trains; None if it has ended, or if that is not known yet."""
        guess = self._guess
        if self._stage is _Stage.ENDED:
            return None
        if not guess.is_confirmed and guess.has_trained_on_last_batch():
            self._confirm_training()
        if guess.is_confirmed or guess.prospect.is_certain:
            return True
        if guess.fetches > 2 and not guess.prospect.is_expected:
            return False
        return None

    # The start.

    def worker_base_seed(self, base_seed: int, has_own_generator: bool) -> int:
        """Returns the base seed for the loader's workers; see `SweepSeeds.of_workers`."""
        if not self._guess.prospect.is_expected:
            return base_seed
        data = self._data
        is_common_stream = self.role.is_stream and self.is_sharded
        may_split_at_model = data.division.wants_split and data.policy.can_split_at_model
        if may_split_at_model and not is_common_stream:
            self._split.choose()  # The seed depends on where the steps are split.
        return self._seeds.of_workers(base_seed, has_own_generator)

    @contextmanager
    def starting_stream(self) -> Iterator[None]:
        """Wraps the `__iter__` of a stream, which may shuffle or start other loaders."""
        if self._guess.prospect.is_expected:
            self._start()
        with self._data.sweeps.inside_loader, self._reader.rng_context():
            yield

    def _start(self, iterator_state: Any = None) -> None:
        """Starts the source, unless it has already been started.

        A sweep that is expected to train first gets its cut and its own RNG state. `iterator_state`
        is a sampler's state that was saved without thinwire, or with split steps.
        """
        if self._stage is not _Stage.NEW:
            return
        self._stage = _Stage.STARTED
        reader = self._reader
        role = self.role
        is_expected = self._guess.prospect.is_expected
        is_certain = self._guess.prospect.is_certain
        is_stateful = self._facts.is_stateful
        # A stateful loader starts its sweep when asked for its state, perhaps before the loop.
        if is_expected or (is_stateful and role is self._data.roles.likeliest_training_loader()):
            self._split.choose()
        if is_expected and self.is_sharded:
            self._seeds.agree_on_generator(self._generator)
        reader.use_rng(self._new_rng_state() if is_expected else None)
        is_split = self._split.cut is not None
        if not role.is_stream and (is_expected or is_stateful):
            reader.start(self._seeds.of_source if is_expected else None, iterator_state, is_split)
        if is_split and role.has_lists and not (role.batch_size or role.seen_batch_size):
            first_batches = reader.start_state.get("head", ())
            role.set_seen_batch_size(max(map(length_hint, first_batches), default=0))
            self._split.choose_anew()
        is_guess = is_expected and not is_certain and not is_split
        if is_guess and role.shuffles and _is_ascending(reader.start_state["head"]):
            # An unknown sampler was assumed to shuffle, but does not. Predictions need its order.
            self._sampler = self._new_sampler(expected=False)
        elif is_expected:
            # A resuming script skips batches without training, and counts those of its own shard.
            is_resuming = self._resumed_from is not None and is_certain
            self._shard_or_rotate(confirm=is_resuming or self._skips > 0)
        self._skip_batches(self._skips)

    def _new_rng_state(self) -> IsolatedRNGState:
        """Returns the RNG state for the source: a copy of the script's if possible, else seeded."""
        sweeps = self._data.sweeps
        if sweeps.is_rng_taken(self.role) or not self.is_sharded:
            return IsolatedRNGState(self._seeds.of_source)
        if self._reader.may_draw_later:
            sweeps.take_rng(self)
        return self._data.activity.rng_of_source(self._seeds.of_source)

    def _shard_or_rotate(self, confirm: bool) -> None:
        """Confirms the sharding if asked. An unsharded sweep gets a per-machine order instead."""
        role = self.role
        if self.is_sharded and confirm and not self._sampler.trains:
            self._sampler.confirm()
        elif not (self.is_sharded or self._reader.is_rotated or role.is_stream):
            # A sampler that repeats itself forever may have no length.
            batches = self._facts.length or math.ceil(role.size / (role.batch_size or 1))
            self._reader.rotate(batches - self._issued, self._data.machine / self._data.machines)

    def _skip_batches(self, batches: int) -> None:
        for _ in islice(self._sampler, batches):
            self._sampler.delivers_next()
            self._issued += 1

    # The indices of a batch.

    def __next__(self) -> Any:
        self._start()
        if self.role.is_stream and not self._sampler.batches_read:
            self._find_repeats()
        cutter = None if self.role.is_stream else self._split.cutter
        try:
            batch = next(self._sampler)
        except StopIteration:
            if cutter is None or not cutter.withheld_batches or not self._owes_withheld_batches():
                raise
            self._data.roles.warn(self.role, WITHHELD_SAMPLES)
            return cutter.withheld_batches.popleft()
        self._issued += 1
        return batch if cutter is None else cutter.own_indices(self._issued - 1, batch)

    def _owes_withheld_batches(self) -> bool:
        """Returns whether a cut sweep has ended without training, and owes the withheld samples."""
        fetches = self._guess.fetches
        # A trainer fetches a whole window before it trains, and a resuming script skips batches.
        if self.role.declared or self._sampler.trains or not fetches:
            return False
        return fetches > 1 or not self.role.prefetches_last_batch

    def selection(self, samples: int) -> Callable[[int], list[int]] | None:
        """Returns a selector for this machine's samples of a stream's next batch; None for all."""
        if self._guess.prospect.is_expected:
            self._split.choose()  # Workers get their first indices before the sweep starts.
        self._stream_requests += 1
        cutter = self._split.cutter
        return None if cutter is None else cutter.selection(self._stream_requests - 1, samples)

    def _find_repeats(self) -> None:
        """Keeps the copies of a batch on one machine, if a stream repeats each, as in GRPO."""
        if self._guess.prospect.is_expected and self.is_sharded and self._split.cut is None:
            # A group has at least one batch more than is repeated, so this reads no further.
            repeats = self._reader.count_repeats()
            # With other batch sizes, machines might count differently.
            if len(set(self._data.division.shapes(self.role))) == 1:
                self.role.set_repeats(repeats)

    # A loaded batch.

    def fetch(self, load_next: Callable[[], Any]) -> Any:
        """Returns the script's next batch; `load_next` is the loader's original `__next__`."""
        batch = FETCHES.fetch(self._count, partial(self._fetch, load_next))
        guess = self._guess
        # Computing the length any earlier would block until the other machines arrive.
        if guess.is_confirmed or (guess.prospect.is_certain and self._data.step_sampler.plans):
            self._count.total = max(0, self._length - self._skips)
        return batch

    def _fetch(self, load_next: Callable[[], Any]) -> Any:
        """Updates the guess of whether the sweep trains, and then loads the next batch."""
        guess = self._guess
        sweeps = self._data.sweeps
        if not guess.prospect.is_certain and self._stage is _Stage.NEW:
            guess.guess_again()
            self._sampler = self._new_sampler(guess.prospect.is_expected)
        if self.role.is_stream and not guess.fetches and is_restoring_loader():
            return self._skip_restored_batch(load_next)
        is_nested = sweeps.is_nested
        if is_nested:  # The script created the iterator, but another loader's dataset uses it.
            self._sampler.stop_sharding()
            self._split.stop()
        else:
            self._update_guess()
        start_time = REAL.monotonic()
        try:
            with sweeps.inside_loader:
                load = partial(next, self) if self.role.is_stream else load_next
                batch = self._next_delivered(load)
        except StopIteration:
            self._end(is_complete=True)
            raise
        if not is_nested:
            self._record_fetch(batch)
            if guess.is_confirmed:
                self._data.splitter.batch_is_loaded(REAL.monotonic() - start_time)
        return batch

    def _skip_restored_batch(self, load_next: Callable[[], Any]) -> Any:
        """Loads a batch that torchdata skips on its way to a saved position in a stream."""
        self._start()
        with self._reader.rng_context():
            skipped = load_next()
        if self._split.cutter is not None:
            self._split.cutter.arrives(None)
        return skipped

    def _update_guess(self) -> None:
        """Judges the sweep by what the script has done since the previous batch."""
        guess = self._guess
        if not guess.is_confirmed:
            if guess.has_trained_on_last_batch():
                self._confirm_training()
            elif not guess.prospect.is_certain and guess.looks_like_evaluation():
                # Otherwise an infinite sampler would never reach the batches of the other shards.
                guess.assume(trains=False)
                self._sampler.stop_sharding()
        if guess.is_confirmed or guess.prospect.is_certain:
            self._data.activity.on_training_batch()

    def _next_delivered(self, load_next: Callable[[], Any]) -> Any:
        """Returns the next loaded batch that the sampler does not drop."""
        while True:
            try:
                batch = load_next()
            except StopIteration:
                raise
            except Exception:
                # The script may catch one batch's error, and continue.
                self._sampler.delivers_next()
                if self._split.cutter is not None:
                    self._split.cutter.arrives(None)
                raise
            if self._sampler.delivers_next():
                return batch

    def _confirm_training(self) -> None:
        """Marks this sweep as a training sweep, and commits to its sharding or its cut.

        Raises:
            ConfigError: the loop indexes a cache by its batch count, which sharding would break.
        """
        data = self._data
        role = self.role
        was_read_without_training = role.sweep_trained.get(self._guess.stack) is False
        self._split.choose()
        has_shard = self.is_sharded and self._split.cut is None
        if was_read_without_training and self._resumed_from is not None and has_shard:
            data.roles.warn(role, SKIPPED_TOO_FEW, own_data_hint())
        self._guess.confirm()
        data.sweeps.record_rotation(role, self._rotation)
        data.activity.on_epoch_begin()
        self._start()
        if self._reader.rng_state is None:
            # From now on, the sampler's random numbers must be equal on all machines, too.
            self._reader.use_rng(self._new_rng_state())
        with data.sweeps.inside_loader:
            self._shard_or_rotate(confirm=True)
        if self.is_sharded:
            data.division.record_sharded_loader(role, self._facts.length, self._facts.drops_last)
            data.samples.add_trained(self._unconfirmed_samples)
            self._probe_dataset()
            self._refuse_cache()
        self._split.confirm()
        # An unsharded stream cannot be rotated, so it may be identical on all machines.
        data.samples.training_sweep_begins(may_repeat=role.is_stream and not self.is_sharded)

    def _refuse_cache(self) -> None:
        full_length = self._facts.length
        if self._length < full_length and (name := cache_in_loop(full_length)):
            raise ConfigError(
                f"the loop reads `{name}` by its count of the batches, but this machine's shard "
                f"has only {self._length} of {full_length}. So the rest of `{name}` would "
                f"never train. {own_data_hint()}"
            )

    def _record_fetch(self, batch: Any) -> None:
        """Updates the batch and sample counts for a batch that the script is about to receive."""
        data = self._data
        guess = self._guess
        data.activity.count("fetches")
        if not data.activity.counts.backward and torch.is_grad_enabled():
            data.samples.record_first_batch(batch)
        guess.batch_is_fetched()
        data.sweeps.batch_is_yielded(self, guess.is_confirmed)
        # Batches before the sweep is confirmed are counted at its confirmation. After a resume only
        # the last of them counts, since the script has skipped the others.
        samples = self._samples_in(batch) * reading_ranks(self.role)
        if self._resumed_from is None:
            self._unconfirmed_samples += samples
        else:
            self._unconfirmed_samples = samples
        last = self._sampler.last_arrived
        is_of_shard = self._split.cut is None and last.is_own and last.number >= 0
        if is_of_shard and len(data.step_sampler.plans) > 1:
            data.division.advance_to(self.role, self.epoch, last.number)
        if guess.fetches == MAX_BATCHES_WITHOUT_STEP and self._resumed_from is None:
            self._split.check_cut_batches_train(MAX_BATCHES_WITHOUT_STEP // 2)
        if guess.is_confirmed:
            self._record_training_batch(batch, samples)

    def _record_training_batch(self, batch: Any, samples: int) -> None:
        fetches = self._guess.fetches
        if self.is_sharded:
            self._data.samples.add_trained(samples)
            if self._resumed_from is not None:
                self._warn_if_stream_repeats(self._resumed_from)
            is_early = self.epoch == 0 and fetches <= DIGESTED_BATCHES
            if is_early and self._is_compared and self._split.cut is None:
                self._data.samples.add_digest(batch)
        if fetches + self._skips == self._length:
            self._data.activity.on_epoch_end(immediately=False)

    def _samples_in(self, batch: Any) -> int:
        """Returns the samples in the batch that has just arrived; an epoch's last may be short."""
        role = self.role
        cut = self._split.cut
        if self._split.cutter is not None:
            return self._split.cutter.arrives(batch)
        if cut is not None and cut.unit == "micro-batch":
            return 0  # The samples are counted when the window's micro-batches are assigned.
        if role.is_stream:
            return samples_in(batch, role.batch_size)
        return min(role.batch_size, self._sampler.last_arrived.size or role.batch_size)

    @property
    def _is_compared(self) -> bool:
        """Whether this rank's data is compared with other machines'. Rollouts differ by design."""
        return is_first_rank() and not self._data.activity.has_rollouts

    def _probe_dataset(self) -> None:
        data = self._data
        is_new = self.role.source_line not in data.samples.probes
        if is_new and self._is_compared and not self.role.is_stream:
            with data.sweeps.inside_loader:
                data.samples.add_probe(self.role.source_line, self._facts.probe())

    @property
    def _length(self) -> int:
        """This machine's number of batches in the sweep; 0 if the source has no length."""
        facts = self._facts
        if not self.is_sharded:
            return facts.length
        plans = len(self._data.step_sampler.plans)
        if plans not in self._lengths_by_plans:
            self._lengths_by_plans[plans] = self._data.division.sharded_length(
                self.role, self.epoch, facts.length, facts.drops_last
            )
        return self._lengths_by_plans[plans]

    def _warn_if_stream_repeats(self, saved: SavedPosition) -> None:
        """Warns if a resumed stream reaches batches that were already trained on."""
        may_repeat = saved.head and self._guess.fetches <= saved.fetches
        if may_repeat and checksum_of(self._sampler.last_arrived.group_head) == saved.head:
            self._data.roles.warn(self.role, STREAM_REPEATS, own_data_hint())

    # The end.

    def _end(self, is_complete: bool) -> None:
        """Records the end of the sweep; `is_complete` is False if its iterator was abandoned."""
        data = self._data
        guess = self._guess
        if self._stage is _Stage.ENDED or data.sweeps.is_nested:
            return
        is_unconfirmed = guess.prospect.is_certain and not (guess.is_confirmed or is_complete)
        if is_unconfirmed and guess.has_trained_on_last_batch():
            self._confirm_training()  # A trainer has fetched all batches of the epoch for one step.
        self._stage = _Stage.ENDED
        data.sweeps.release_rng(self)
        if self._split.cutter is not None and is_complete:
            self._split.cutter.sweep_ends()
            if self._resumed_from is None:
                self._split.check_cut_batches_train(MAX_INTERLEAVED_BATCHES)
        if guess.is_confirmed:
            self._training_ends(is_complete)
        elif self._sampler.trains:  # The script skipped this sweep, and may resume in the next one.
            data.activity.reuse_seeds(self.role.size, self.epoch)
        elif is_complete or guess.fetches > MAX_INTERLEAVED_BATCHES:
            self._evaluation_ends()

    def _training_ends(self, is_complete: bool) -> None:
        data = self._data
        fetches = self._guess.fetches
        if is_complete or fetches > 1:
            data.activity.on_epoch_end(immediately=True)
        if not is_complete:
            return
        is_counted_by_subclass = self.role.has_own_length and self._facts.has_generator
        if self.is_sharded and self._resumed_from is None and not is_counted_by_subclass:
            data.roles.check_length(self.role, fetches + self._skips)
        data.sweeps.epoch_ends(self)

    def _evaluation_ends(self) -> None:
        data = self._data
        data.activity.on_evaluation_end()
        data.roles.record_eval_sweep(self.role, self._guess.stack)
        if (self._sampler.is_reordered or self._reader.is_rotated) and not self.role.shuffles:
            data.roles.warn(self.role, OTHER_ORDER, own_data_hint())

    def __del__(self) -> None:
        try:
            if self._guess.fetches:
                self._end(is_complete=False)
        except Exception:  # Python may be shutting down, and have cleared even `suppress`.
            pass

    # The position in the data.

    def position(self) -> DataPosition:
        """Returns the script's position in this sweep, for comparison with the other machines."""
        role = self.role
        last = self._sampler.last_arrived
        shard = self._data.division.current_shard(role)
        # The batches of a stream cannot be compared between machines of different shapes.
        is_comparable = not role.is_stream or len(set(self._data.division.shapes())) == 1
        # With split steps, a trainer may have skipped some steps.
        if self._resumed_from is None and not (self._split.cut and role.declared):
            own_steps = self._data.activity.counts.steps - self._steps_at_start
            steps = own_steps * max(shard.steps) // shard.steps[shard.machine]
        else:
            steps = -1
        # A sampler's batch holds indices, and its first one identifies it. A stream's holds data.
        head_checksum = checksum_of(last.group_head, 64 if role.is_stream else 1)
        if role.is_stream and self._split.cutter is not None:
            head_checksum = 0  # No two machines have collated the same samples.
        return DataPosition(
            size=role.size if is_comparable else 0,
            classes=self._facts.classes,
            batch_size=role.batch_size,
            epoch=self.epoch,
            steps=steps,
            group=last.number // shard.batches_per_group,
            head_checksum=head_checksum if is_comparable and last.number >= 0 else 0,
        )

    def first_samples(self) -> tuple[list[int], Probe]:
        """Returns the index and a checksum of the last batch, and a probe of the dataset."""
        self._probe_dataset()
        last = self._sampler.last_arrived
        is_new = self._resumed_from is None and not self._data.activity.counts.steps
        batch = [last.number, checksum_of(last.group_head, 64)] if is_new else []
        return batch, self._data.samples.probes.get(self.role.source_line, [])

    def order_of_files(self) -> list[int]:
        """Returns the checksums of the dataset's files."""
        return self._facts.order_of_files()

    def skip(self, batches: int) -> int:
        """Skips up to `batches` batches without loading them, and returns the number skipped.

        The caller drops the remaining batches, which workers or Accelerate may have prefetched.
        """
        if self.role.is_stream or self.role.read_mode == "dispatched" or self._facts.is_stateful:
            return 0
        read_ahead = self._issued - self._skips - self._guess.fetches + 1
        count = max(0, min(batches - read_ahead, self._facts.length - self._issued - 1))
        with self._data.sweeps.inside_loader:
            self._skip_batches(count)
        self._skips += count
        return count

    @property
    def batches_yielded(self) -> int:
        """The number of batches that the script has received from this sweep."""
        return self._guess.fetches

    @property
    def place(self) -> tuple[int, ...]:
        """The epoch and the batches read in it; empty for a resumed stream, whose count resets."""
        if self.role.is_stream and self._resumed_from is not None:
            return ()
        return self.epoch, self._skips + self._guess.fetches

    def batches_of_fastest(self) -> int:
        """Returns how many batches the fastest machine has had. Call it after the sweep's end."""
        shards = self._data.division.shards_in_epoch(self.role, self.epoch)
        lengths = shard_lengths(shards, self._sampler.batches_read, self._facts.drops_last)
        return sum(n * max(shard.steps) // shard.steps[shard.machine] for shard, n in lengths)

    def first_unread_position(self, ahead: float) -> list[int]:
        """Returns the epoch and position of the first unread batch after `ahead` more fetches."""
        shard = self._data.division.current_shard(self.role)
        read = self._sampler.batches_read + ahead / shard.fraction
        epochs = 0.0
        if self._facts.length:
            epochs, read = divmod(read, self._facts.length)
        return [self.epoch + int(epochs), math.ceil(read / shard.batches_per_unit)]

    def remaining_and_total(self) -> tuple[int, int]:
        """Returns the remaining and the total number of batches; zeros if there is no length."""
        return max(0, self._length - self._guess.fetches - self._skips), self._length

    def saved_position(self) -> SavedPosition | None:
        """Returns the position for a checkpoint; None unless the sweep trains and is unfinished."""
        if self._stage is _Stage.ENDED or not self.trains:
            return None
        if self._guess.fetches + self._skips == self._length:
            return None
        head = checksum_of(self._sampler.last_arrived.group_head) if self.role.is_stream else 0
        return SavedPosition(self.epoch, head, self._guess.fetches)

    def state_dict(self) -> dict[str, Any]:
        """Returns the position in this sweep, for a `StatefulDataLoader`."""
        self._start()
        if (iterator := self._reader.stateful_iterator) is not None:
            return dict(iterator.state_dict())
        state: dict[str, Any] = {
            "began": self._reader.saved_start,
            "yielded": self._issued,
            "trains": self.trains or self._sampler.trains or self._guess.prospect.is_certain,
        }
        if self._rotation:
            state["turn"] = self._rotation
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from a saved position, even from one that was saved without thinwire."""
        if "began" not in state:  # It is the state of the sampler's own iterator.
            self._start(state)
            if self._split.cut is not None:
                self._skips = math.ceil(
                    state.get("samples_yielded", 0) / (self.role.batch_size or 1)
                )
                self._issued = self._skips
                self._sampler.continue_at(self._skips)
            return
        self._guess.assume(state["trains"])
        self._stage = _Stage.STARTED
        self._rotation = state.get("turn", 0)
        if state["began"]:
            self._reader.replay(state["began"])
        self._sampler = self._new_sampler(state["trains"])
        if state["trains"]:
            self._split.choose()
            self._data.roles.record_training_sweep(self.role, self._guess.stack)
            self._shard_or_rotate(confirm=True)
        self._skips = state["yielded"]
        self._skip_batches(self._skips)


def _is_ascending(batches: list[Any]) -> bool:
    """Returns whether a sampler's first batches hold enough sorted indices to rule out chance."""
    indices = [i for batch in batches for i in (batch if isinstance(batch, list) else [batch])]
    if len(indices) <= SAVED_HEAD_BATCHES:
        return False
    return all(type(i) is int for i in indices) and indices == sorted(indices)


def begin_sweep(data: MachineData, loader: Any, source: Any, skips: int = 0) -> LoaderSweep | None:
    """Returns a new sweep over a loader; None if another loader's dataset reads it."""
    return None if data.sweeps.is_nested else LoaderSweep(data, loader, source, skips)
