"""Makes the model's `state_dict` return the global model between rounds; see agreed_model.py."""

from __future__ import annotations

from weakref import ref

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.torch import (
    is_sharded,
    version_of,
)
from thinwire.local_steps.runtime.agreed_block import Block
from thinwire.local_steps.runtime.agreed_copies import Copy, fall_behind, holder_of
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.worker.site import held_as, local
from thinwire.local_steps.worker.writes import SinceStep

OWN_SAVED = (
    "the model has run without gradients on this rank's own weights, as a part of training, and "
    "state_dict() now gives the model that all ranks agree on. If that was an evaluation, run it "
    "in eval mode under torch.no_grad(), and not between a forward pass and its backward pass"
)
LOST_WRITE = (
    "the program has written to a tensor of state_dict(). Between two rounds that is a copy of the "
    "global model, so the write has not reached the model. Write to the parameter itself, under "
    "torch.no_grad(), or call load_state_dict()"
)
NO_ROOM = (
    "state_dict() copies the global model, and the GPU has no room for all of it. Some of the "
    "tensors are on the host: saving and loading them works as usual"
)
NO_OVERLAP = (
    "state_dict() is read after every step, and waits each time for the overlapped round: so "
    "late= overlaps nothing. Read it less often, or turn the overlap off"
)
HELD = (
    "the thread {!r} has held tensors of state_dict() for {} rounds. They stay as they are "
    "meanwhile, since it may be saving them. If it needs the newest weights, give it a new "
    "state_dict() now and then"
)
LONG_SAVE = 32
"""The number of rounds after which a thread that still holds a state dict gets a warning."""


class Reads:
    """Hands out copies of the global tensors, keeps them up to date, and warns about misuse."""

    def __init__(self, runner: RoundRunner, model: SinceStep, block: Block) -> None:
        self._runner, self._worker, self._model, self._block = runner, runner.worker, model, block
        self._handed: list[tuple[Tensor, int]] = []
        self._reads_in_a_row = 0
        self._behind: list[list[Copy]] = []
        self._has_applied = self._named_holder = False
        # Update at once: when the step ends, the next late round may already be writing the anchor.
        self_ = ref(self)
        runner.on_applied.append(lambda _: None if (me := self_()) is None else me._applied())

    def stepped(self, read: bool) -> None:
        """Records a step or round; `read` is whether a state dict was read since the last one."""
        self._reads_in_a_row = (self._reads_in_a_row + 1) * read
        handed, self._handed = self._handed, []
        if any(version_of(alias) != version for alias, version in handed):
            self._model.warn("weights-written", LOST_WRITE, of_all=False)
        applied, self._has_applied = self._has_applied, False
        if not (applied or self._worker.ahead):
            # The global model has changed without a round, as when `finish()` keeps loaded weights.
            self._behind = fall_behind(self._moved)
        if not applied:
            self._update_copies()

    def _applied(self) -> None:
        self._has_applied, self._behind = True, fall_behind(self._moved)
        self._update_copies()

    def _moved(self) -> list[Tensor]:
        return [*(p for _, p in self._worker.named), *self._worker.shared.whole]

    def _update_copies(self) -> None:
        """Writes the global model into the copies that the script still holds."""
        if not self._behind:
            return
        states, self._behind = self._behind, []
        for copies, thread in zip(states, holder_of(states), strict=True):
            if thread is not None:
                self._behind.append(copies)
                self._name_holder(thread, copies[0].behind)
                continue
            buffers = self.buffers()
            for copy in copies:
                if (tensor := copy.of()) is not None:
                    values = self._values(tensor, buffers) if self.in_states else None
                    copy.write(local(tensor).detach() if values is None else values)

    def _name_holder(self, thread: str, rounds: int) -> None:
        if rounds >= LONG_SAVE and not self._named_holder:
            self._named_holder = True
            self._model.warn("state-dict-reads", HELD.format(thread, rounds), of_all=False)

    @property
    def in_states(self) -> bool:
        """Whether the module's `state_dict` now returns global tensors instead of its own."""
        worker = self._worker
        return not worker.reads_own and worker.has_others and (self._block.is_open or worker.ahead)

    @property
    def differs_in_states(self) -> bool:
        """Whether `state_dict` now returns different models on different workers."""
        worker = self._worker
        if not worker.has_others or (self._block.aside is not None and self._block.aside.common):
            return False
        own_models = not worker.settings.in_step and worker.members.fixed
        return own_models or (worker.ahead and not self.in_states)

    def lacks(self) -> tuple[int, int]:
        """Returns how many recent steps `state_dict` now lacks, and the run's total steps."""
        lacks = self.in_states and not self._model.holds_other_weights()
        return min(self._runner.local, self._worker.unsent.steps) * lacks, self._runner.position

    def state_is_read(self) -> set[int] | None:
        """Records a read; returns the ids of parameters to return unchanged, or None for all."""
        written = self._model.written()
        if len(written) == len(self._worker.named):
            return None
        self._model.read = True
        self._model.since_read.note(self._worker.named)
        if self._block.aside is not None:
            # Return copies, since the model gets this worker's own tensors back later.
            return set()
        if self._model.scored_own:
            self._model.warn("local-score", OWN_SAVED, of_all=False)
        settings = self._worker.settings
        chooses = settings.stages or (settings.late == "auto" and not settings.timed)
        if self._reads_in_a_row > 1 and chooses:
            # Each read would wait for a late round, which would worsen the loss and save no time.
            self._runner.pacer.overlaps = False
        elif self._reads_in_a_row > 1 and self._runner.is_exchanging:
            self._model.warn("state-dict-reads", NO_OVERLAP, of_all=False)
        return written

    def hand_out(self, copied: Tensor) -> None:
        """Tracks a copy that `state_dict` returns, to detect later writes to it."""
        if (
            type(copied) is Tensor
            and not copied.is_inference()
            and LOST_WRITE not in self._model.warned
        ):
            # The alias shares the copy's version counter, but none of its memory.
            alias = copied.detach()
            alias.data = copied.new_empty(0)
            self._handed.append((alias, version_of(alias)))

    def buffers(self) -> dict[int, Tensor]:
        """Maps the id of each shared buffer to a copy that holds its global values."""
        self._runner.finish_begun()
        self._worker.shared.follow_assigned()
        return self._worker.shared.agreed_copies()

    def _values(self, tensor: Tensor, buffers: dict[int, Tensor] | None) -> Tensor | None:
        """Returns a view of this rank's global values of a tensor; None if no round updates it."""
        whole, entries = self._worker.copies.of(tensor), self._model.layout.get(id(tensor))
        if whole is not None:
            return whole
        if entries is not None:
            return self._worker.agreed[entries].view(local(tensor).shape)
        return (self.buffers() if buffers is None else buffers).get(id(tensor))

    def values_of(self, parameter: Tensor) -> Tensor:
        """Returns this rank's global values of a trained parameter, without a copy or a wait."""
        values = self._values(parameter, {})
        assert values is not None
        return values

    def of(self, tensor: Tensor, buffers: dict[int, Tensor] | None = None) -> Tensor | None:
        """Returns a copy of a tensor with its global values, or None if no round updates it.

        Args:
            tensor: a parameter or a buffer.
            buffers: the result of `buffers()`, for a caller that asks for many tensors.
        """
        self._runner.finish_begun()
        if (values := self._values(tensor, buffers)) is None:
            return None
        own = local(tensor).detach()
        try:
            if self._block.aside is not None:
                return tensor.detach().clone()
            held = torch.empty_like(own)
        except torch.cuda.OutOfMemoryError:
            # Use the host only as a last resort: a script may compute with these on its GPU.
            if is_sharded(tensor):
                raise
            self._model.warn("low-resources", NO_ROOM, of_all=False)
            held = torch.empty(own.shape, dtype=own.dtype, device=host.CPU)
        return held_as(tensor, held.copy_(values))
