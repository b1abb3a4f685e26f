"""What a process remembers of its sweeps after they have ended, and of the samples in them.

A *sweep* is one iteration over a loader; see sweeps.py.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary, ref

from torch.utils.data import get_worker_info

from thinwire.script.join_mode.watch.activity import SavedPosition
from thinwire.script.join_mode.watch.content import Probe, digest_of, summary_of
from thinwire.script.join_mode.watch.roles import LoaderRole


class DataPosition(NamedTuple):
    """A machine's position in its training data. The machines compare it in each round.

    It is sent as a list, so the order of the fields must stay.

    Args:
        size: the length of the dataset.
        classes: a checksum of the dataset's class names.
        batch_size: the loader's batch size.
        epoch: the number of training sweeps before this one.
        steps: the steps in this sweep, as the fastest machine counts them; -1 if it was resumed.
        group: the index of the group of batches that the latest batch belongs to.
        head_checksum: a checksum of that group's first sample; 0 if there is none.
    """

    size: int
    classes: int
    batch_size: int
    epoch: int
    steps: int
    group: int
    head_checksum: int


class OpenSweep(Protocol):
    """The interface of a `LoaderSweep` for other modules; that class documents each member."""

    role: LoaderRole
    epoch: int

    @property
    def trains(self) -> bool: ...

    def is_training_sweep(self) -> bool | None: ...

    @property
    def batches_yielded(self) -> int: ...

    @property
    def place(self) -> tuple[int, ...]: ...

    def batches_of_fastest(self) -> int: ...

    def first_unread_position(self, ahead: float) -> list[int]: ...

    @property
    def is_sharded(self) -> bool: ...

    def position(self) -> DataPosition: ...

    def first_samples(self) -> tuple[list[int], Probe]: ...

    def order_of_files(self) -> list[int]: ...

    def skip(self, batches: int) -> int: ...

    def remaining_and_total(self) -> tuple[int, int]: ...

    def saved_position(self) -> SavedPosition | None: ...


class EpochListener:
    """Is told of a script's epochs. The run's kind of steps implements it; see stepping/kind.py."""

    def epoch_ends(self, sweep: OpenSweep) -> None:
        """Runs when a split or sharded training sweep has run to its end."""


class _LoaderDepth(threading.local):
    """A context manager that counts how many loaders the current thread is inside of."""

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *exception: object) -> None:
        self.depth -= 1


class SweepRecord:
    """Knows the latest sweep over each loader, without keeping it alive.

    Attributes:
        inside_loader: marks a block as running inside a loader, so that any loader which the block
            uses stays unsharded.
        latest_training_sweep: a weak reference to the sweep that yielded the last training batch.
        completed_epochs: the number of training sweeps that have run to their end.
        absent_machines: the machines that had stopped as of the last round of local steps.
    """

    def __init__(self) -> None:
        self.inside_loader = _LoaderDepth()
        self.latest_training_sweep: Callable[[], OpenSweep | None] = lambda: None
        self.completed_epochs = 0
        self.absent_machines: Sequence[int] = ()
        self._latest: WeakKeyDictionary[LoaderRole, ref[OpenSweep]] = WeakKeyDictionary()
        # The open sweep whose source may use the script's own random numbers.
        self._drawing_sweep: Callable[[], OpenSweep | None] = lambda: None
        # The `Shard.turn` of each loader's last training sweep, by its source line.
        self._rotations: dict[str, int] = {}
        self._listener = EpochListener()

    def report_to(self, listener: EpochListener) -> None:
        """Tells the run's kind of steps of all further epochs."""
        self._listener = listener

    @property
    def is_nested(self) -> bool:
        """Whether this call comes from inside another loader. Only the outermost one is sharded."""
        return self.inside_loader.depth > 0 or get_worker_info() is not None

    @property
    def read_roles(self) -> list[LoaderRole]:
        """The roles of the loaders that have yielded a batch."""
        return [*self._latest]

    def latest_of(self, role: LoaderRole) -> OpenSweep | None:
        """Returns a loader's most recent sweep, if the script still holds its iterator."""
        reference = self._latest.get(role)
        return None if reference is None else reference()

    def open_sweeps(self) -> list[OpenSweep]:
        """Returns the result of `latest_of` for each loader that has one."""
        sweeps = (reference() for reference in self._latest.values())
        return [sweep for sweep in sweeps if sweep is not None]

    def batches_of_epoch(self) -> tuple[int, int] | None:
        """Returns the remaining and the total batches of the epoch that trains, if there is one."""
        sweep = self.latest_training_sweep()
        return sweep.remaining_and_total() if sweep else None

    def batch_is_yielded(self, sweep: OpenSweep, trains: bool) -> None:
        """Records that the script receives a batch of a sweep."""
        reference = self._latest[sweep.role] = ref(sweep)
        if trains:
            self.latest_training_sweep = reference

    def epoch_ends(self, sweep: OpenSweep) -> None:
        """Records that a training sweep has run to its end."""
        self.completed_epochs += 1
        if sweep.is_sharded:
            self._listener.epoch_ends(sweep)

    # Two sources with copies of the script's RNG state would draw the same numbers.

    def is_rng_taken(self, role: LoaderRole) -> bool:
        """Returns whether an open sweep over another loader may still use that state."""
        sweep = self._drawing_sweep()
        return sweep is not None and sweep.role is not role

    def take_rng(self, sweep: OpenSweep) -> None:
        """Records that a sweep's source may use that state until the sweep ends."""
        self._drawing_sweep = ref(sweep)

    def release_rng(self, sweep: OpenSweep) -> None:
        """Undoes `take_rng`, if this sweep has called it."""
        if self._drawing_sweep() is sweep:
            self._drawing_sweep = lambda: None

    # While a machine is absent, the shards rotate with each sweep. The remaining machines stay
    # consistent, since they all learn of the absence in the same round.

    def set_absent_machines(self, machines: Sequence[int]) -> None:
        """Records the machines whose shards nobody reads."""
        self.absent_machines = machines

    def next_rotation(self, role: LoaderRole) -> int:
        """Returns the `Shard.turn` for a new sweep over a loader."""
        return self._rotations.get(role.source_line, 0) + 1 if self.absent_machines else 0

    def record_rotation(self, role: LoaderRole, rotation: int) -> None:
        """Records the `Shard.turn` of a sweep that trains."""
        self._rotations[role.source_line] = rotation


class SampleRecord:
    """What this machine has trained on, for comparison with the other machines.

    Args:
        may_repeat: see below.

    Attributes:
        trained: the samples that this machine has trained on since `take_trained` was called.
        may_repeat: whether the machines might train on identical batches, since nothing is known
            to make them differ.
        probes: for each source line whose loader is split or sharded, a probe of its first dataset.
        first_digest, first_summary: describe the last batch before the first backward pass.
    """

    def __init__(self, may_repeat: bool) -> None:
        self.trained = 0
        self.may_repeat = may_repeat
        self.probes: dict[str, Probe] = {}
        self.first_digest = 0
        self.first_summary: Probe = []
        self._digests: list[int] = []

    def add_trained(self, samples: int) -> None:
        """Counts some samples."""
        self.trained += samples

    def rewind(self, trained: int) -> None:
        """Takes back the samples that were counted since `trained` had this value."""
        self.trained = trained

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Returns a context whose samples do not count, since the script skips them."""
        trained = self.trained
        yield
        self.trained = trained

    def take_trained(self) -> int:
        """Returns `trained`, and counts from 0 again."""
        trained = self.trained
        self.trained = 0
        return trained

    def training_sweep_begins(self, may_repeat: bool) -> None:
        """Records whether the batches of a new training sweep might be those of other machines."""
        self.may_repeat = may_repeat

    def add_probe(self, source_line: str, probe: Probe) -> None:
        """Records the probe of a loader's dataset."""
        self.probes[source_line] = probe

    def record_first_batch(self, batch: Any) -> None:
        """Records a batch that precedes the first backward pass."""
        self.first_digest = digest_of(batch)
        self.first_summary = summary_of(batch)

    def add_digest(self, batch: Any) -> None:
        """Records one of the first batches of a shard."""
        self._digests.append(digest_of(batch))

    def take_digests(self) -> list[int]:
        """Returns the checksums of the batches that `add_digest` has got since the last call."""
        digests = self._digests
        self._digests = []
        return digests
