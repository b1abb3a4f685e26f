"""Follows one sweep over a loader: guesses whether it trains, confirms that, and divides it.

A sweep *trains* if the script trains on its batches. At its start, a sweep is at most *expected* to
train, or *certain* to. It is *confirmed* once a step or a backward pass follows one of its batches.
It is then *sharded*, so that each machine gets other batches, or *split*, so that all machines read
all batches and each computes a part of every step. A loader's *role* is what is known of its use.
The *source* is the loader's batch sampler, or the iterator of a *stream* (an `IterableDataset`).
The *cut* says how split steps are divided among the machines; see split/cuts.py.
"""

from __future__ import annotations

import functools
import inspect
import math
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from operator import length_hint
from threading import current_thread, main_thread
from typing import Any, cast
from weakref import ref

import torch

from thinwire.base.private_apis.torch import is_restoring_loader
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Slot
from thinwire.coordination.plans.shards import Shard, shard_lengths
from thinwire.errors import ConfigError
from thinwire.script.closing.epochs import FETCHES, BatchCount
from thinwire.script.join_mode.data.loaders import (
    DataPosition,
    MachineData,
    drops_last,
    reading_ranks,
)
from thinwire.script.join_mode.data.sampler import ShardingSampler
from thinwire.script.join_mode.split.batches import BatchCutter
from thinwire.script.join_mode.watch.activity import SavedPosition
from thinwire.script.join_mode.watch.advice import own_data_hint
from thinwire.script.join_mode.watch.caches import cache_in_loop
from thinwire.script.join_mode.watch.content import (
    DIGESTED_BATCHES,
    Probe,
    digest_of,
    order_of_files,
    probe_dataset,
    samples_in,
    summary_of,
)
from thinwire.script.join_mode.watch.generators import IsolatedRNGState, Seeds, derive_seed
from thinwire.script.join_mode.watch.roles import (
    LoaderRole,
    is_first_rank,
    is_read_by_trainer,
    sampler_chain,
    stack_of_script,
)
from thinwire.script.join_mode.watch.source import SAVED_HEAD_BATCHES, SourceReader

MAX_INTERLEAVED_BATCHES = 4
"""The most batches that other loaders may yield between two batches of a training loader.

Beyond that, the steps in between are attributed to the other loaders.
"""
MAX_BATCHES_WITHOUT_STEP = 64
"""After this many batches without training, a sweep is no longer expected to train."""


class LoaderSweep(Iterator[Any]):
    """One sweep over a loader, from `iter(loader)` to its end.

    The loader's iterator uses this object as its batch sampler, and calls `fetch` for each batch.
    So each batch passes twice: `__next__` issues its indices, and `fetch` gives it to the script,
    later if workers prefetch. `_start`, `_confirm_training` and `_end` each take effect only once.

    Args:
        data: this process's `MachineData`.
        loader: the loader.
        source: the loader's batch sampler; for a stream, an iterator over its batches.
        skips: how many batches of this machine's shard were already trained on.

    Attributes:
        trains: whether the script was seen to train on the batches of this sweep.
        epoch: the value of `Activity.epochs` when the sweep was created.
        cut: how the steps are split; None if the sweep is sharded, or if that is not known yet.
        order_of_files: returns the checksums of the dataset's files.
    """

    def __init__(self, data: MachineData, loader: Any, source: Any, skips: int) -> None:
        self._data = data
        self._activity = data.activity
        self.role = data.roles.of(loader)
        self._probe = functools.partial(
            probe_dataset, loader.dataset, loader.num_workers, loader.multiprocessing_context
        )
        self.order_of_files: Callable[[], list[int]] = functools.partial(
            order_of_files, loader.dataset
        )
        # The grad mode is part of the key, since one source line may both train and evaluate.
        self._stack = (*stack_of_script(), ("", torch.is_grad_enabled()))
        # Without collation or workers, a stream may reuse one buffer for all its batches.
        clones = self.role.is_stream and loader.batch_size is None and not loader.num_workers
        self._reader = SourceReader(source, clones)
        self._drop_last = drops_last(loader)
        # Machines identify a batch by its position, so all must get their batches in one order.
        loader.in_order = True
        self._is_stateful = hasattr(loader, "state_dict")
        has_own_rng = getattr(sampler_chain(loader)[-1], "generator", None) is not None
        if data.wants_split and self._is_stateful and has_own_rng:
            self._reader.open()  # torchdata shuffles before it draws its workers' seed.
        self._classes_checksum = checksum_of(repr(getattr(loader.dataset, "classes", "")))
        self._full_length = 0  # It stays 0 if the source has no length.
        with data.inside_loader(), suppress(TypeError, NotImplementedError):
            self._full_length = len(loader) if self.role.is_stream else length_hint(source)
        # A subclass whose `__iter__` is a generator may group torch's batches, so subclasses.py
        # counts the batches that it yields.
        self._has_generator = inspect.isgeneratorfunction(inspect.unwrap(type(loader).__iter__))
        self._count = BatchCount()
        self.trains = False
        self._has_started = False
        self._has_ended = False
        self._is_rotated = False
        # The number of batches that were issued to the loader, and that the script has received.
        self._issued = 0
        self._fetches = 0
        self._unconfirmed_samples = 0
        # The sharded length is cached until the number of plans changes.
        self._cached_length = 0
        self._cached_plan_count = -1
        self._counts_at_last_fetch = self._activity.counts
        self._grad_at_last_fetch = True
        self._skips = skips
        # A script that resumes in the middle of an epoch gets that epoch's order again.
        self._resumed_from = self._activity.loaded_position()
        self.epoch = self._activity.epochs
        self._steps_at_start = self._activity.counts.steps
        # While a machine is absent, the shards rotate with each sweep. The remaining machines stay
        # consistent, since they all learn of the absence in the same round.
        self._rotation = 0
        if data.absent_machines:
            self._rotation = data.shard_rotations.get(self.role.source_line, 0) + 1
        self.cut: Cut | None = None
        # Cuts each batch to this machine's part; None if a trainer assigns whole batches.
        self._cutter: BatchCutter | None = None
        self._stream_indices = 0
        self._counts_at_start = self._activity.counts
        self._guess_if_training()
        # The loader now draws its workers' seed, which is one of the script's own random numbers.
        if not self._is_certain or self._activity.script_rng is not None:
            self._activity.on_evaluation_begin(ends_visibly=True)
        self._has_agreed_seed = False
        if self.role.is_stream and self._is_expected and loader.num_workers:
            self._agree_on_seed()

    def _agree_on_seed(self) -> None:
        """Adopts the run's RNG state, so that all machines draw the same seed for the workers."""
        script_rng = self._activity.script_rng
        if script_rng is not None and current_thread() is main_thread():
            script_rng.agree(derive_seed(self._seeds[0], "workers"))
            self._has_agreed_seed = True

    def _guess_if_training(self) -> None:
        roles = self._data.roles
        self._is_expected, self._is_certain = roles.expects_training(self.role, self._stack)
        self._sampler = self._new_sampler(self._is_expected)

    def _new_sampler(self, expected: bool) -> ShardingSampler:
        # A bound method in the sampler would keep this sweep alive, but `__del__` detects its end.
        shard_at = functools.partial(_shard_at, self._data, self.role, self.epoch, self._rotation)
        # A stream's deferred batches hold data and not just indices, so their number is limited.
        max_deferred = MAX_BATCHES_WITHOUT_STEP if self.role.is_stream else math.inf
        is_sharded = expected and self.is_sharded
        return ShardingSampler(self._reader, shard_at, self._drop_last, is_sharded, max_deferred)

    @property
    def is_sharded(self) -> bool:
        """Whether this sweep is sharded or split if it trains."""
        return self._data.sharding_enabled and not self.role.stays_unsharded

    def is_training_sweep(self) -> bool | None:
        """Returns whether this sweep trains; None if it has ended, or if that is not known yet."""
        if self._has_ended:
            return None
        if not self.trains and self._trained_on_last_batch():
            self._confirm_training()
        if self.trains or self._is_certain:
            return True
        if self._fetches > 2 and not self._is_expected:
            return False
        return None

    @functools.cached_property
    def _seeds(self) -> Seeds:
        """The seeds of the source, which are equal on all machines if the sweep is sharded."""
        role = self.role
        seeds = self._activity.new_seeds(role.size, self.epoch)
        if not self.is_sharded:
            return [derive_seed(seed, self._data.machine) for seed in seeds]
        resumed = self._resumed_from
        if resumed is None:
            return seeds
        # A script that restores its RNG state in the middle of a stream expects new random numbers,
        # and not those from the start of the stream again.
        has_restored_rng = resumed.seed == torch.initial_seed()
        if has_restored_rng and role.is_stream and not role.declared:
            return [derive_seed(seed, resumed.fetches) for seed in seeds]
        return seeds

    def worker_base_seed(self, base_seed: int, has_own_generator: bool) -> int:
        """Returns the base seed for the loader's workers.

        Args:
            base_seed: the base seed that torch has chosen.
            has_own_generator: whether it comes from the loader's `generator`, not the global RNG.
        """
        if self.role.is_stream and self.is_sharded:  # All machines must read the same stream.
            is_common = has_own_generator or self._has_agreed_seed
            return base_seed if is_common or not self._is_expected else self._seeds[0]
        # In training, each machine's workers need their own random numbers for augmentation.
        # torch adds a worker's id to the base seed, so the machines are 2**16 apart.
        if self._is_expected and self._data.wants_split and self._data.splitter.can_split_at_model:
            self._choose_cut()
        # With a split at the model, all machines must augment the whole batch alike.
        has_own_samples = self._is_expected and not self._data.splitter.splits_at_model
        offset = (self._data.machine << 16) if has_own_samples else 0
        return (base_seed + offset) % (1 << 63)

    @contextmanager
    def starting_stream(self) -> Iterator[None]:
        """Wraps the `__iter__` of a stream, which may shuffle or start other loaders."""
        if self._is_expected:
            self._start()
        with self._data.inside_loader(), self._reader.rng_context():
            yield

    def _start(self, iterator_state: Any = None) -> None:
        """Starts the source, unless it has already been started.

        A sweep that is expected to train first gets its cut and its own RNG state. `iterator_state`
        is a sampler's state that was saved without thinwire, or with split steps.
        """
        if self._has_started:
            return
        self._has_started = True
        reader = self._reader
        role = self.role
        # A stateful loader starts its sweep when asked for its state, perhaps before the loop.
        is_likely = self._is_stateful and role is self._data.roles.likeliest_training_loader()
        if self._is_expected or is_likely:
            self._choose_cut()
        reader.rng_state = self._new_rng_state() if self._is_expected else None
        is_split = self.cut is not None
        if not role.is_stream and (self._is_expected or self._is_stateful):
            reader.start(self._seeds if self._is_expected else None, iterator_state, is_split)
        if is_split and role.has_lists and not (role.batch_size or role.seen_batch_size):
            role.seen_batch_size = max(
                map(length_hint, reader.start_state.get("head", ())), default=0
            )
            self.cut_anew()
        is_guess = self._is_expected and not self._is_certain and not is_split
        if is_guess and role.shuffles and _is_ascending(reader.start_state["head"]):
            # An unknown sampler was assumed to shuffle, but does not. Predictions need its order.
            self._sampler = self._new_sampler(expected=False)
        elif self._is_expected:
            # A resuming script skips batches without training, and counts those of its own shard.
            is_resuming = self._resumed_from is not None and self._is_certain
            self._shard_or_rotate(confirm=is_resuming or self._skips > 0)
        self._skip_batches(self._skips)

    def _new_rng_state(self) -> IsolatedRNGState:
        """Returns the RNG state for the source: a copy of the script's if possible, else seeded."""
        drawing_sweep = self._data.drawing_sweep()
        # Two sources with copies of one state would draw the same numbers.
        is_taken = drawing_sweep is not None and drawing_sweep.role is not self.role
        if is_taken or not self.is_sharded:
            return IsolatedRNGState(self._seeds)
        if self._reader.may_draw_later:
            self._data.drawing_sweep = ref(self)
        return self._activity.rng_of_source(self._seeds)

    def _choose_cut(self) -> None:
        """Finds out whether this sweep is split if it trains, and how."""
        data = self._data
        if self.cut is not None or not (self.is_sharded and data.is_split(self.role)):
            return
        self.cut = data.splitter.cut_for(self.role, is_final=True)
        data.splitter.sweep_begins(self.role, self.cut, self._stack)
        if self.cut.unit == "sample":
            first = Slot(self.epoch, 0, self._full_length)
            self._cutter = BatchCutter(data.splitter, self.cut, self.role, first)
            self._cutter.is_cutting = self._may_cut_at_once()
            self._cutter.knows_places = bool(self.place)

    def cut_anew(self) -> None:
        """Chooses the cut again, after more has become known about the script."""
        if self.cut is None:
            return
        self.cut = None
        self._cutter = None
        self._choose_cut()
        self._data.follow_cut(self.cut)
        if self._cutter is not None and self._fetches:
            issued = self._stream_indices if self.role.is_stream else self._issued - self._skips
            self._cutter.begin_amid_sweep(issued - self._fetches)
            self._cutter.confirm()
        if self.trains and self.cut is not None:
            self._data.splitter.announce(self.cut)

    def _may_cut_at_once(self) -> bool:
        """Returns whether to cut batches before training is seen. Not cutting costs only time."""
        if not (self._is_expected and self._is_certain and torch.is_grad_enabled()):
            return False
        if self.role.declared:
            return is_read_by_trainer()
        # A loader created during training may be for validation, in a function that does both.
        if not (self.role.trains or self._activity.has_new_optimizer):
            return False
        # Samples cut from a stream cannot be delivered later, so its loop must have trained before.
        has_trained = self.role.sweep_trained.get(self._stack, False)
        return not self._activity.is_evaluating and (has_trained or not self.role.is_stream)

    def _shard_or_rotate(self, confirm: bool) -> None:
        """Confirms the sharding if asked. An unsharded sweep gets a per-machine order instead."""
        if self.is_sharded and confirm and not self._sampler.trains:
            self._sampler.confirm()
        elif not (self.is_sharded or self._is_rotated or self.role.is_stream):
            self._is_rotated = True
            # A sampler that repeats itself forever may have no length.
            batches = self._full_length or math.ceil(self.role.size / (self.role.batch_size or 1))
            self._reader.rotate(batches - self._issued, self._data.machine / self._data.machines)

    def _skip_batches(self, batches: int) -> None:
        for _ in islice(self._sampler, batches):
            self._sampler.delivers_next()
            self._issued += 1

    def __next__(self) -> Any:
        self._start()
        if self.role.is_stream and not self._sampler.batches_read:
            self._find_repeats()
        cutter = None if self.role.is_stream else self._cutter
        try:
            batch = next(self._sampler)
        except StopIteration:
            if cutter is None or not cutter.withheld_batches or not self._owes_withheld_batches():
                raise
            return cutter.withheld_batches.popleft()
        self._issued += 1
        return batch if cutter is None else cutter.own_indices(self._issued - 1, batch)

    def _owes_withheld_batches(self) -> bool:
        """Returns whether a cut sweep has ended without training, and owes the withheld samples."""
        # A trainer fetches a whole window before it trains, and a resuming script skips batches.
        if self.role.declared or self._sampler.trains or not self._fetches:
            return False
        if self._fetches == 1 and self.role.prefetches_last_batch:
            return False
        self._data.roles.warn(
            self.role,
            "was expected to train, and has yielded its samples in smaller batches and another "
            "order. To evaluate, read it under torch.no_grad()",
        )
        return True

    def selection(self, samples: int) -> Callable[[int], list[int]] | None:
        """Returns a selector for this machine's samples of a stream's next batch; None for all."""
        if self._is_expected:
            self._choose_cut()  # Workers get their first indices before the sweep starts.
        self._stream_indices += 1
        if self._cutter is None:
            return None
        return self._cutter.selection(self._stream_indices - 1, samples)

    def _check_cut_batches_train(self, min_batches: int) -> None:
        """Stops cutting if the script skips batches that are smaller than its batch size."""
        cutter = self._cutter
        if cutter is None or cutter.cut_batches < min_batches or self.role.declared:
            return
        now = self._activity.counts
        before = self._counts_at_start
        trained_batches = max(now.backward - before.backward, now.steps - before.steps)
        # The script has trained no more often than it got whole batches.
        if trained_batches <= self._fetches - cutter.cut_batches and self._resumed_from is None:
            self._data.splitter.keep_batches(
                f"the script has not trained on {cutter.cut_batches} batches that were cut, as if "
                "it skipped short ones"
            )

    def _find_repeats(self) -> None:
        """Keeps the copies of a batch on one machine, if a stream repeats each, as in GRPO."""
        if not (self._is_expected and self.is_sharded) or self.cut is not None:
            return
        # A group has at least one batch more than is repeated, so this reads no further.
        repeats = self._reader.count_repeats()
        # With other batch sizes, machines might count differently.
        if len(set(self._data.shapes(self.role))) == 1:
            self.role.repeats = repeats

    def fetch(self, load_next: Callable[[], Any]) -> Any:
        """Returns the script's next batch; `load_next` is the loader's original `__next__`."""
        batch = FETCHES.fetch(self._count, functools.partial(self._fetch, load_next))
        # Computing the length any earlier would block until the other machines arrive.
        if self.trains or (self._is_certain and self._is_expected and self._data.plans):
            self._count.total = max(0, self._length - self._skips)
        return batch

    def _fetch(self, load_next: Callable[[], Any]) -> Any:
        """Loads and returns the next batch, after updating the guess of whether this sweep trains.

        The evidence is what the script has done since the previous batch. Batches that torchdata
        skips while it restores a stream, or that another loader's dataset reads, are not counted.
        """
        data = self._data
        if not (self._has_started or self._is_certain):
            self._guess_if_training()  # The iterator may have been created before the loop.
        if self.role.is_stream and not self._fetches and is_restoring_loader():
            self._start()
            # torchdata fast-forwards to its saved position, which is the end of a group.
            with self._reader.rng_context():
                skipped = load_next()
            if self._cutter is not None:
                self._cutter.arrives(None)
            return skipped
        if data.is_nested:  # The script created the iterator, but another loader's dataset uses it.
            self._sampler.stop_sharding()
            self._cutter = None
        elif not self.trains and self._trained_on_last_batch():
            self._confirm_training()
        elif not (self.trains or self._is_certain) and self._looks_like_evaluation():
            # Otherwise an infinite sampler would never reach the batches of the other shards.
            self._is_expected = False
            self._sampler.stop_sharding()
        if (self.trains or self._is_certain) and not data.is_nested:
            self._activity.on_training_batch()
        try:
            with data.inside_loader():
                batch = self._next_delivered(
                    functools.partial(next, self) if self.role.is_stream else load_next
                )
        except StopIteration:
            self._end(is_complete=True)
            raise
        if not data.is_nested:
            self._record_fetch(batch)
        return batch

    def _looks_like_evaluation(self) -> bool:
        return self._fetches > MAX_BATCHES_WITHOUT_STEP or not torch.is_grad_enabled()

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
                if self._cutter is not None:
                    self._cutter.arrives(None)
                raise
            if self._sampler.delivers_next():
                return batch

    def _trained_on_last_batch(self) -> bool:
        """Returns whether the script has trained on the last batch of this loader."""
        role = self.role
        before = self._counts_at_last_fetch
        now = self._activity.counts
        if not self._fetches:
            # A script that calls `next(iter(loader))` in each step has sweeps of one batch. There
            # the last batch is that of the previous sweep from the same call stack.
            if role.single_batch_sweep is None:
                return False
            stack, before = role.single_batch_sweep
            if stack != self._stack or now.steps - before.steps > MAX_INTERLEAVED_BATCHES:
                return False

        # A backward pass without a step is weaker evidence: it may be an attack on test data.
        has_stepped = now.steps > before.steps
        has_trusted_backward = now.backward > before.backward and (
            self._is_expected or role is self._data.roles.likeliest_training_loader()
        )
        if not (has_stepped or has_trusted_backward):
            return False
        if self._is_certain:
            return True

        # The training may belong to another loader, though several loaders may take turns.
        other_batches = now.fetches - before.fetches
        if other_batches > max(MAX_INTERLEAVED_BATCHES, len(self._data.open_sweeps())):
            return False
        # An evaluation may keep its iterator open while the script trains on other data.
        has_evaluated = now.eval_forwards > before.eval_forwards
        may_be_evaluation = has_evaluated or (other_batches > 0 and not self._grad_at_last_fetch)
        return self._is_expected or not may_be_evaluation

    def _confirm_training(self) -> None:
        """Marks this sweep as a training sweep, and commits to its sharding or its cut.

        For a sharded sweep, the samples that were yielded so far now count as trained.

        Raises:
            ConfigError: the loop indexes a cache by its batch count, which sharding would break.
        """
        data = self._data
        role = self.role
        was_read_without_training = role.sweep_trained.get(self._stack) is False
        self._choose_cut()
        has_shard = self.is_sharded and self.cut is None
        if was_read_without_training and self._resumed_from is not None and has_shard:
            data.roles.warn(
                role,
                "has yielded all its batches to a loop that did not train. If that was to skip "
                f"batches after a resume, the script has skipped too few of this machine's "
                f"batches. {own_data_hint()}",
            )
        data.roles.record_training_sweep(role, self._stack)
        self.trains = True
        data.shard_rotations[role.source_line] = self._rotation
        self._activity.on_epoch_begin()
        self._start()
        if self._reader.rng_state is None:
            # From now on, the sampler's random numbers must be equal on all machines, too.
            self._reader.rng_state = self._new_rng_state()
        with data.inside_loader():
            self._shard_or_rotate(confirm=True)
        if self.is_sharded:
            data.record_sharded_loader(role, self._full_length, self._drop_last)
            data.samples_trained += self._unconfirmed_samples
            self._probe_dataset()
            self._refuse_cache()
        if self.cut is not None:
            data.splitter.announce(self.cut)
        if self._cutter is not None:
            self._cutter.confirm()
        # An unsharded stream cannot be rotated, so it may be identical on all machines.
        data.compares_batches = role.is_stream and not self.is_sharded

    def _refuse_cache(self) -> None:
        if self._length < self._full_length and (name := cache_in_loop(self._full_length)):
            raise ConfigError(
                f"the loop reads `{name}` by its count of the batches, but this machine's shard "
                f"has only {self._length} of {self._full_length}. So the rest of `{name}` would "
                f"never train. {own_data_hint()}"
            )

    def _record_fetch(self, batch: Any) -> None:
        """Updates the batch and sample counts for a batch that the script is about to receive.

        In a training sweep, it also records checksums of the first batches for comparison with the
        other machines, and reports the end of the epoch at the last batch.
        """
        data = self._data
        role = self.role
        activity = self._activity
        activity.count("fetches")
        if not activity.counts.backward and torch.is_grad_enabled():
            data.first_digest = digest_of(batch)
            data.first_summary = summary_of(batch)
        self._counts_at_last_fetch = activity.counts
        self._grad_at_last_fetch = torch.is_grad_enabled()
        self._fetches += 1
        data.last_sweeps[role] = ref(self)
        role.is_read = True
        role.single_batch_sweep = (self._stack, activity.counts) if self._fetches == 1 else None
        # Batches before the sweep is confirmed are counted at its confirmation. After a resume only
        # the last of them counts, since the script has skipped the others.
        samples = self._samples_in(batch) * reading_ranks(role)
        if self._resumed_from is None:
            self._unconfirmed_samples += samples
        else:
            self._unconfirmed_samples = samples
        last = self._sampler.last_arrived
        if len(data.plans) > 1 and self.cut is None and last.is_own and last.number >= 0:
            position = int(last.number / data.current_shard(role).batches_per_unit)
            data.plan_position = (self.epoch, position)
        if self._fetches == MAX_BATCHES_WITHOUT_STEP:
            self._check_cut_batches_train(MAX_BATCHES_WITHOUT_STEP // 2)
        if not self.trains:
            return
        data.latest_training_sweep = ref(self)
        if self.is_sharded:
            data.samples_trained += samples
            self._warn_if_stream_repeats()
            is_early = self.epoch == 0 and self._fetches <= DIGESTED_BATCHES
            if is_early and self._is_compared and self.cut is None:
                data.digests.append(digest_of(batch))
        if self._fetches + self._skips == self._length:
            activity.on_epoch_end(immediately=False)

    def _samples_in(self, batch: Any) -> int:
        """Returns the samples in the batch that has just arrived; an epoch's last may be short."""
        role = self.role
        if self._cutter is not None:
            return self._cutter.arrives(batch)
        if self.cut is not None and self.cut.unit == "micro-batch":
            return 0  # The samples are counted when the window's micro-batches are assigned.
        if role.is_stream:
            return samples_in(batch, role.batch_size)
        return min(role.batch_size, self._sampler.last_arrived.size or role.batch_size)

    @property
    def _is_compared(self) -> bool:
        """Whether this rank's data is compared with other machines'. Rollouts differ by design."""
        return is_first_rank() and not self._activity.has_rollouts

    def _probe_dataset(self) -> None:
        data = self._data
        is_new = self.role.source_line not in data.probes
        if is_new and self._is_compared and not self.role.is_stream:
            with data.inside_loader():
                data.probes[self.role.source_line] = self._probe()

    @property
    def _length(self) -> int:
        """This machine's number of batches in the sweep; 0 if the source has no length."""
        data = self._data
        if not self.is_sharded:
            return self._full_length
        if self._cached_plan_count != len(data.plans):
            self._cached_length = data.sharded_length(
                self.role, self.epoch, self._full_length, self._drop_last
            )
            self._cached_plan_count = len(data.plans)
        return self._cached_length

    def _warn_if_stream_repeats(self) -> None:
        """Warns if a resumed stream reaches batches that were already trained on."""
        saved = self._resumed_from
        if saved is None or not saved.head or self._fetches > saved.fetches:
            return
        if checksum_of(self._sampler.last_arrived.group_head) == saved.head:
            self._data.roles.warn(
                self.role,
                "has resumed its stream at an earlier position than before, so samples train "
                "twice. All machines read the whole stream: count the samples of all of them, or "
                f"save the stream's own state. {own_data_hint()}",
            )

    def _end(self, is_complete: bool) -> None:
        """Records the end of the sweep; `is_complete` is False if its iterator was abandoned."""
        if self._has_ended or self._data.is_nested:
            return
        data = self._data
        role = self.role
        if self._is_certain and not (self.trains or is_complete) and self._trained_on_last_batch():
            self._confirm_training()  # A trainer has fetched all batches of the epoch for one step.
        self._has_ended = True
        if data.drawing_sweep() is self:
            data.drawing_sweep = lambda: None
        if self._cutter is not None and is_complete:
            self._cutter.sweep_ends()
            self._check_cut_batches_train(MAX_INTERLEAVED_BATCHES)
        if self.trains:
            if is_complete:
                data.completed_epochs += 1
            if is_complete or self._fetches > 1:
                self._activity.on_epoch_end(immediately=True)
            if is_complete and self.is_sharded:
                if self._resumed_from is None and not (role.has_own_length and self._has_generator):
                    data.roles.check_length(role, self._fetches + self._skips)
                for callback in tuple(data.on_epoch_end):
                    callback(self)
        elif self._sampler.trains:  # The script skipped this sweep, and may resume in the next one.
            self._activity.reuse_seeds(role.size, self.epoch)
        elif is_complete or self._fetches > MAX_INTERLEAVED_BATCHES:
            self._activity.on_evaluation_end()
            data.roles.record_eval_sweep(role, self._stack)
            if (self._sampler.is_reordered or self._is_rotated) and not role.shuffles:
                data.roles.warn(
                    role,
                    "was expected to train, and has yielded its batches in another order. To "
                    f"predict, read it under torch.no_grad(). {own_data_hint()}",
                )

    def __del__(self) -> None:
        with suppress(Exception):  # Python may be shutting down.
            if self._fetches:
                self._end(is_complete=False)

    # The position in the data.

    def position(self) -> DataPosition:
        """Returns the script's position in this sweep, for comparison with the other machines."""
        role = self.role
        last = self._sampler.last_arrived
        shard = self._data.current_shard(role)
        # The batches of a stream cannot be compared between machines of different shapes.
        is_comparable = not role.is_stream or len(set(self._data.shapes())) == 1
        # With split steps, a trainer may have skipped some steps.
        if self._resumed_from is None and not (self.cut and role.declared):
            own_steps = self._activity.counts.steps - self._steps_at_start
            steps = own_steps * max(shard.steps) // shard.steps[shard.machine]
        else:
            steps = -1
        # A sampler's batch holds indices, and its first one identifies it. A stream's holds data.
        head_checksum = checksum_of(last.group_head, 64 if role.is_stream else 1)
        if role.is_stream and self._cutter is not None:
            head_checksum = 0  # No two machines have collated the same samples.
        return DataPosition(
            size=role.size if is_comparable else 0,
            classes=self._classes_checksum,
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
        is_new = self._resumed_from is None and not self._activity.counts.steps
        batch = [last.number, checksum_of(last.group_head, 64)] if is_new else []
        return batch, self._data.probes.get(self.role.source_line, [])

    def skip(self, batches: int) -> int:
        """Skips up to `batches` batches without loading them, and returns the number skipped.

        The caller drops the remaining batches, which workers or Accelerate may have prefetched.
        """
        if self.role.is_stream or self.role.read_mode == "dispatched" or self._is_stateful:
            return 0
        read_ahead = self._issued - self._skips - self._fetches + 1
        count = max(0, min(batches - read_ahead, self._full_length - self._issued - 1))
        with self._data.inside_loader():
            self._skip_batches(count)
        self._skips += count
        return count

    @property
    def batches_yielded(self) -> int:
        """The number of batches that the script has received from this sweep."""
        return self._fetches

    @property
    def place(self) -> tuple[int, ...]:
        """The epoch and the batches read in it; empty for a resumed stream, whose count resets."""
        if self.role.is_stream and self._resumed_from is not None:
            return ()
        return self.epoch, self._skips + self._fetches

    def batches_of_fastest(self) -> int:
        """Returns how many batches the fastest machine has had. Call it after the sweep's end."""
        shards = self._data.shards_in_epoch(self.role, self.epoch)
        lengths = shard_lengths(shards, self._sampler.batches_read, self._drop_last)
        return sum(n * max(shard.steps) // shard.steps[shard.machine] for shard, n in lengths)

    def first_unread_position(self, ahead: float) -> list[int]:
        """Returns the epoch and position of the first unread batch after `ahead` more fetches."""
        shard = self._data.current_shard(self.role)
        read = self._sampler.batches_read + ahead / shard.fraction
        epochs = 0.0
        if self._full_length:
            epochs, read = divmod(read, self._full_length)
        return [self.epoch + int(epochs), math.ceil(read / shard.batches_per_unit)]

    def remaining_and_total(self) -> tuple[int, int]:
        """Returns the remaining and the total number of batches; zeros if there is no length."""
        return max(0, self._length - self._fetches - self._skips), self._length

    def saved_position(self) -> SavedPosition | None:
        """Returns the position for a checkpoint; None unless the sweep trains and is unfinished."""
        is_finished = self._has_ended or self._fetches + self._skips == self._length
        if is_finished or not self.trains:
            return None
        head = checksum_of(self._sampler.last_arrived.group_head) if self.role.is_stream else 0
        return SavedPosition(self.epoch, head, self._fetches)

    def state_dict(self) -> dict[str, Any]:
        """Returns the position in this sweep, for a `StatefulDataLoader`."""
        self._start()
        if (iterator := self._reader.stateful_iterator) is not None:
            return dict(iterator.state_dict())
        state: dict[str, Any] = {
            "began": self._reader.saved_start,
            "yielded": self._issued,
            "trains": self.trains or self._sampler.trains or self._is_certain,
        }
        if self._rotation:
            state["turn"] = self._rotation
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from a saved position, even from one that was saved without thinwire."""
        if "began" not in state:  # It is the state of the sampler's own iterator.
            self._start(state)
            if self.cut is not None:
                self._skips = math.ceil(
                    state.get("samples_yielded", 0) / (self.role.batch_size or 1)
                )
                self._issued = self._skips
                self._sampler.continue_at(self._skips)
            return
        self._is_expected = self._is_certain = state["trains"]
        self._has_started = True
        self._rotation = state.get("turn", 0)
        if state["began"]:
            self._reader.replay(state["began"])
        self._sampler = self._new_sampler(self._is_expected)
        if self._is_expected:
            self._choose_cut()
            self._data.roles.record_training_sweep(self.role, self._stack)
            self._shard_or_rotate(confirm=True)
        self._skips = state["yielded"]
        self._skip_batches(self._skips)


def _shard_at(data: MachineData, role: LoaderRole, epoch: int, rotation: int, index: int) -> Shard:
    """Returns the shard that applies at a batch index of an epoch."""
    shards = data.shards_in_epoch(role, epoch, rotation)
    return [shard for start, shard in shards.items() if start <= index][-1]


def _is_ascending(batches: list[Any]) -> bool:
    """Returns whether a sampler's first batches hold enough sorted indices to rule out chance."""
    indices = [i for batch in batches for i in (batch if isinstance(batch, list) else [batch])]
    if len(indices) <= SAVED_HEAD_BATCHES:
        return False
    return all(type(i) is int for i in indices) and indices == sorted(indices)


def checksum_of(batch: Any, max_values: int = 1024) -> int:
    """Returns a checksum of the first integers or strings in a batch; 0 if it has none.

    Floats are left out, since two processors may compute them differently.

    Example:
        >>> checksum_of([7, 8], 1) == checksum_of(torch.tensor([7, 9]), 1) != checksum_of([0.5])
        True
    """

    def leaves(node: Any) -> Iterator[Any]:
        if isinstance(node, Mapping | list | tuple):
            children = node.values() if isinstance(node, Mapping) else node
            for child in children:
                yield from leaves(child)
        elif hasattr(node, "tolist") and hasattr(node, "reshape"):
            with suppress(RuntimeError):  # Sparse and nested tensors cannot be flattened.
                yield from leaves(cast(Any, node).reshape(-1)[:max_values].tolist())
        elif isinstance(node, int | str):
            yield node

    values = list(islice(leaves(batch), max_values))
    if not values:
        return 0
    return zlib.crc32(repr(values).encode(errors="replace")) | 1  # Never 0, which means "none".


def begin_sweep(data: MachineData, loader: Any, source: Any, skips: int = 0) -> LoaderSweep | None:
    """Returns a new sweep over a loader; None if another loader's dataset reads it."""
    return None if data.is_nested else LoaderSweep(data, loader, source, skips)
