"""Tracks the models that a script saves, and compares them across machines when the script ends.

The check sees each `state_dict()`, and each file of `torch.save`, safetensors, Keras and
`torch.distributed.checkpoint`. Checksums tell which round's model a file holds, even if the script
has kept a copy of it for many epochs. The machines exchange the checksums on a *board*; see
board.py. A *label* is the name under which two machines' saves are compared, such as a file's.

The calls come in this order:

    follow                 for an optimizer with local steps, whose rounds give the global models
    follow_equal_weights   or else for one whose weights are the global model after every step
    writing                around each call that saves something
    post, compare          when the script ends
    log_last_line          after the run's summary
"""

from __future__ import annotations

import json
import math
import os
import time
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import current_thread, main_thread
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.base.ending import has_failed
from thinwire.base.log import LOG
from thinwire.base.private_apis.torch import after_state_dict, is_capturing, untraced
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import SAVED, Channel
from thinwire.local_steps.runtime.state_hooks import HookOfOneModel
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.script.checks import comparison
from thinwire.script.checks.board import Noticeboard
from thinwire.script.checks.comparison import LAST_FILE, LAST_READ, UNKNOWN, Saved
from thinwire.script.checks.weights import (
    addresses_of,
    count_sketch,
    is_plain,
    on_host,
    sample_checksums,
    sample_elements,
    tensors_in,
)
from thinwire.script.closing.closer import Closer, methods_called_by_script
from thinwire.script.rounds import ScriptRounds

TOPIC = "saved"
LATE = "late"
"""The topic on which a machine posts if its script has passed through steps without training."""
HAS_NAN = "the last model that %s %d has saved holds NaN. Take an earlier checkpoint"
END_TIMEOUT = 10.0
"""Seconds that a finished machine waits for the others. The last machine compares in any case."""
MAX_LABELS = 32
MAX_KNOWN_MODELS = 256
"""The maximum numbers of file names and of global models that are remembered."""


class _EqualWeights(NamedTuple):
    """The arguments of `SaveCheck.follow_equal_weights`."""

    params: list[weakref.ref[Tensor]]
    steps: Callable[[], int]


class SaveCheck:
    """Records the models that this process saves, and compares them with other machines' saves.

    Attributes:
        board: the board shared with other machines; None on a rank that does not post its saves.
        joined_at: the steps that the run had taken before this script began to train.
    """

    def __init__(self) -> None:
        self.board: Noticeboard | None = None
        self._channel: Channel | None = None
        self._models: list[_Followed] = []
        self._equal: list[_EqualWeights] = []
        self._saves: dict[str, Saved] = {}
        # The shapes of the trained tensors, and the number of elements that each optimizer trains.
        self._shapes: set[torch.Size] = set()
        self._sizes: set[int] = set()
        # The checksums of the global models that the script may have copied, each with its step.
        self._global_models: deque[tuple[frozenset[int], int]] = deque(maxlen=MAX_KNOWN_MODELS)
        # The steps of the newest global model, of the whole run, and before this script's first.
        self._global_step = 0
        self._last_step = 0
        self.joined_at = 0
        self._is_writing = False
        self._pid = os.getpid()
        self._last_line: Callable[[], None] = lambda: None
        # At exit, finalizers run from the newest to the oldest, so this follows the run's summary.
        weakref.finalize(self, self.log_last_line)

    def compare_on(self, board: Noticeboard) -> None:
        """Lets this rank post its saves, and compare them with those of other machines."""
        self.board = board

    def report_to(self, channel: Channel) -> None:
        """Tells a launcher of each file in which the script saves its model."""
        self._channel = channel

    def follow(self, rounds: ScriptRounds, closer: Closer) -> None:
        """Tracks the saves of the model that an optimizer trains, even after its rounds end."""
        params = [p for _, p in rounds.worker.named]
        self._pid = os.getpid()
        self._shapes.update(p.shape for p in params)
        self._sizes.add(sum(p.numel() for p in params))
        self._equal.clear()
        followed = _Followed(self, rounds, closer)
        self._models.append(followed)
        closer.on_global_model.append(followed.remember)
        rounds.on_score.append(followed.remember)
        rounds.on_detach.callback(self._models.remove, followed)
        rounds.on_detach.callback(followed.rounds_end)
        for model in map(unwrapped_module, rounds.models):
            rounds.remove_at_detach(after_state_dict(model, _AfterStateHook(followed)))

    def has_joined_at(self, step: int) -> None:
        """Records the number of steps that the run had taken before this script began to train."""
        if self.board is not None and step and not self.joined_at:
            self.board.post(LATE, str(step))
        self.joined_at = step

    def follow_equal_weights(self, params: Sequence[Tensor], steps: Callable[[], int]) -> None:
        """Tracks the saves of parameters that equal the global model after every step.

        Args:
            params: the parameters of an optimizer without rounds.
            steps: returns the number of steps that the optimizer has taken.
        """
        trained = [p for p in params if p.requires_grad and p.numel() > 1]
        self._pid = os.getpid()
        self._equal.append(_EqualWeights([weakref.ref(p) for p in trained], steps))

    def _record_equal_weights(self) -> None:
        """Records the current weights of optimizers without rounds as the global model."""
        for entry in self._equal:
            params = [p for param_ref in entry.params if (p := param_ref()) is not None]
            if params and not self._models:
                self._shapes.update(p.shape for p in params)
                self._sizes.add(sum(p.numel() for p in params))
                self._last_step = entry.steps()
                with untraced():
                    self.add_global_model(
                        sample_checksums(map(sample_elements, params)), entry.steps()
                    )

    def add_global_model(self, checksums: frozenset[int], step: int) -> None:
        """Remembers the model of the newest round. `checksums` is empty for a sharded model."""
        self._global_step = step
        if checksums:
            self._global_models.append((checksums, step))

    def set_last_step(self, step: int) -> None:
        """Records the run's total number of steps."""
        self._last_step = step

    def record(
        self, labels: list[str], checksums: frozenset[int], sketch: tuple[float, ...] = ()
    ) -> None:
        """Records a save. A save without checksums is assumed to hold the newest global model."""
        saved = Saved(
            step=self._global_step,
            written_at=self._global_step,
            checksum=0,
            sketch=sketch,
            joined_at=self.joined_at,
        )
        if checksums:
            # A file may hold more than the model, such as the optimizer's state.
            steps = (step for model, step in reversed(self._global_models) if model <= checksums)
            checksum = zlib.crc32(repr(sorted(checksums)).encode()) | 1
            saved = saved._replace(step=next(steps, UNKNOWN), checksum=checksum)
        for label in labels:
            self._saves.pop(label, None)
            self._saves[label] = saved
        for label in list(self._saves)[:-MAX_LABELS]:
            del self._saves[label]

    # Files.

    @contextmanager
    def writing(self, value: Any, file: Any, is_distributed: bool = False) -> Iterator[None]:
        """Wraps a call that saves `value`: swaps in the global model, and records the save.

        Args:
            value: what the script saves.
            file: a path or an open file.
            is_distributed: whether `value` has objects that will be asked for their state.
        """
        is_top_level = not self._is_writing and os.getpid() == self._pid
        if is_top_level:
            self._record_equal_weights()
        is_watched = self._sizes and is_top_level
        weights = self._weights_in(value) if is_watched else []
        if not (weights or (is_watched and is_distributed)):
            yield
            return
        with ExitStack() as stack:
            if current_thread() is main_thread():
                self._is_writing = True
                stack.callback(self._writing_ends)
                addresses = addresses_of(weights)
                for model in list(self._models):
                    if is_distributed or model.shares_memory(addresses):
                        stack.enter_context(model.being_saved())
            yield
            is_whole = all(map(is_plain, weights)) and not is_distributed
            self._file_is_written(file, on_host(map(sample_elements, weights if is_whole else ())))

    def _writing_ends(self) -> None:
        self._is_writing = False

    def _weights_in(self, value: Any) -> list[Tensor]:
        """Returns the tensors with the model's shapes, if they make up most of a model."""
        if isinstance(value, Tensor):
            return list(tensors_in(value)) if value.numel() in self._sizes else []
        weights = [t for t in tensors_in(value) if t.shape in self._shapes and t.numel() > 1]
        return weights if 2 * sum(t.numel() for t in weights) > min(self._sizes) else []

    def _file_is_written(self, file: Any, samples: list[Tensor]) -> None:
        """Runs when the script saves weights, and records their checksums for comparison."""
        checksums = sample_checksums(samples)
        path = file if isinstance(file, str | os.PathLike) else getattr(file, "name", "")
        if path and self._channel is not None:
            self._channel.mark(SAVED, json.dumps(os.path.abspath(str(path))))
        labels = comparison.comparison_labels(str(path))
        if self._models:
            self._global_step = self._models[-1].global_step
        self.record([LAST_FILE, *labels], checksums, count_sketch(samples))

    # The end.

    def post(self) -> None:
        """Posts this machine's saves for the other machines."""
        board = self.board
        if board is not None and not (board.is_stopping() or has_failed()):
            if not board.expects_all_to_save:
                self._saves.pop(LAST_READ, None)
            board.post(TOPIC, json.dumps(self._saves))

    def compare(self) -> None:
        """Compares this machine's saves with the others', and prepares the log's last line."""
        board = self.board
        self.board = None
        if board is None or not self._saves or board.is_stopping() or has_failed():
            return
        last = self._saves.get(LAST_FILE)
        if last is not None and any(map(math.isnan, last.sketch)):
            self._last_line = partial(log_warning, "non-finite", HAS_NAN, board.noun, board.member)
            return
        if not board.other_members():
            return
        saves_by_member = {
            m: comparison.read_saves(text) for m, text in _texts_at_end(board).items()
        }
        for member, peer_saves in saves_by_member.items():
            if text := comparison.difference(
                board.noun, (board.member, member), self._saves, peer_saves
            ):
                self._last_line = partial(log_warning, "different-saves", "%s", text)
                return
        matching = [
            m
            for m, peer_saves in saves_by_member.items()
            if comparison.common_labels(self._saves, peer_saves)
        ]
        text = f"{board.noun} {board.member} has saved a model"
        if matching and board.other_members() <= {*matching}:
            text = f"all {1 + len(matching)} {board.noun}s have saved the same model"
        elif matching:
            text = f"{board.noun}s {sorted([board.member, *matching])} have saved the same model"
        text += f", {comparison.described(self._saves, max(self._last_step, self._global_step))}"
        if board.expects_all_to_save:
            if without_saves := sorted(saves_by_member.keys() - set(matching)):
                text += f". No save was seen on {board.noun}s {without_saves}"
            if missing := sorted(board.other_members() - saves_by_member.keys()):
                text += f". Machines {missing} had not finished; each compares saves when it ends"
        if board.expects_all_to_save or board.member == 0:
            self._last_line = partial(LOG.info, "%s", text)

    def log_last_line(self) -> None:
        """Logs the result of `compare`, once."""
        if os.getpid() == self._pid:
            self._last_line()
            self._last_line = lambda: None


def _texts_at_end(board: Noticeboard) -> dict[int, str]:
    start = time.monotonic()
    while True:
        running = board.running()
        texts = board.read(TOPIC)
        waited = time.monotonic() - start
        if running <= texts.keys() or waited > END_TIMEOUT or board.is_stopping():
            return texts
        time.sleep(0.05 + waited / 4)


class _Followed:
    """Reports to a `SaveCheck` when the script reads the model of one optimizer."""

    def __init__(self, check: SaveCheck, rounds: ScriptRounds, closer: Closer) -> None:
        self._check = check
        self._rounds = rounds
        self._closer = closer
        self._round = -1
        self._checksums: frozenset[int] = frozenset()

    @property
    def global_step(self) -> int:
        """The step of the last round."""
        return self._rounds.state_keeper.step_of_global_model()

    def _params(self) -> list[Tensor]:
        """Returns the parameters that a checksum covers; none if some are sharded."""
        params = [p for _, p in self._rounds.worker.named if p.numel() > 1]
        return list(tensors_in(params)) if all(map(is_plain, params)) else []

    def shares_memory(self, addresses: set[int]) -> bool:
        """Returns whether a parameter begins at one of these addresses."""
        return bool(addresses & addresses_of(p for _, p in self._rounds.worker.named))

    def holds_own_weights(self) -> bool:
        """Returns whether the parameters hold this rank's local weights, not the global model."""
        return self._rounds.holds_own_weights()

    def remember(self) -> None:
        """Records the checksums of the global model, at most once per round."""
        runner = self._rounds.runner
        if runner.begun == self._round or runner.is_exchanging or is_capturing():
            return
        self._round = runner.begun
        values_of = self._rounds.global_model_state.reads.values_of
        with untraced():
            samples = (sample_elements(values_of(p)).to(p.dtype) for p in self._params())
            self._checksums = sample_checksums(samples)
        self._check.add_global_model(self._checksums, self.global_step)

    def rounds_end(self) -> None:
        """Remembers the final model, which the script may save later."""
        self.remember()
        self._check.set_last_step(self._rounds.script_steps)

    def on_model_read(self) -> None:
        """Records that the script has read its model, and warns if that model lacks steps."""
        rounds = self._rounds
        closer = self._closer
        rounds.worker.unsent.model_saved()  # A closing round may have run since the read began.
        self.remember()
        checksums = self._checksums
        if rounds.global_model_state.model.was_loaded:
            with untraced():
                checksums = sample_checksums(map(sample_elements, self._params()))
        self._check.record([LAST_READ], checksums)
        if closer.is_after_epoch:
            rounds.state_keeper.read_after_epoch = rounds.runner.position
        if closer.has_left_training and not has_failed():
            rounds.worker.unsent.warn_of_missing_steps()
        else:
            closer.name_short_epochs()

    @contextmanager
    def being_saved(self) -> Iterator[None]:
        """Swaps in the global model while the script saves the parameters themselves."""
        self._rounds.evaluation.catch_up()
        self._closer.close_if_over()
        with self._closer.global_model():
            self.on_model_read()
            yield


class _AfterStateHook(HookOfOneModel[_Followed]):
    """Reports each `state_dict()` of the script, and each pickle of the module."""

    def __call__(self, *_: Any) -> None:
        followed = self._owner()
        is_of_script = current_thread() is main_thread() and methods_called_by_script() is not None
        if followed is not None and is_of_script:
            followed.on_model_read()

    def __reduce__(self) -> tuple[Any, ...]:
        followed = self._owner()
        if followed is not None and not followed.holds_own_weights():
            self()
        return super().__reduce__()
