"""The rounds of one optimizer in a script that knows nothing of them."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from thinwire.base.warning import log_warning
from thinwire.internals.torch import is_capturing, unseen_by_autograd
from thinwire.replica.parameters import Part
from thinwire.runtime.resumer import COMPARISON
from thinwire.script.in_step import Peers
from thinwire.script.site_steps import SiteSteps
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.hooked import HookedRounds
from thinwire.trainers.site_join import block_of


class StateKeeper(ABC):
    """Keeps the state of one optimizer's rounds: in the script's checkpoint, or in a store.

    Attributes:
        earlier_steps: the run's steps before these rounds began.
        counts_skips: whether steps that the script leaves out count as local steps.
        run_has_ended: whether the run's model is final, so that further steps must not change it.
    """

    earlier_steps, counts_skips, run_has_ended = 0, True, False

    @abstractmethod
    def with_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the optimizer's `state_dict` with what a resume needs of the rounds."""

    @abstractmethod
    def trainable(self) -> AbstractContextManager[None]:
        """Unfreezes, for a block, the frozen parameters that still belong to the rounds."""

    @abstractmethod
    def step_begins(self) -> None:
        """Is called before each local step."""

    def count_step(self) -> tuple[int, int]:
        """Returns what a step counts for the rounds, and what for the script's progress."""
        return 1, 1

    @abstractmethod
    def step_ends(self) -> None:
        """Is called after the optimizer's step, before any round."""

    @abstractmethod
    def keeps_model(self) -> bool:
        """Returns whether a last round would change a model that the script has chosen."""


class ScriptRounds(HookedRounds):
    """Rounds that follow an optimizer of the script.

    Args:
        part: the tensors that it trains.
        evaluation: shows the agreed model while the script evaluates.
        peers: the other ranks that run this script.
        make_keeper: returns the `StateKeeper` of these rounds.
        settings: as `LocalSGD` takes them.

    Attributes:
        models: the modules that hold the tensors.
        taken: the steps that the script has taken, and those that it has skipped.
        agreed_state: tells which weights the model holds between two rounds.
        around_write: returns a context for each call that writes the model outside of a step.
        may_show: returns whether the agreed weights can be put into the model now.
        has_finished: whether all ranks have called `finish`.
    """

    has_finished = False
    _way = "wrapper"
    _warns_of_scores = _names_machines = False
    _to_lose_less = "To keep it, load the optimizer's state after the model is wrapped"

    def __init__(
        self,
        part: Part,
        evaluation: Evaluation,
        peers: Peers,
        make_keeper: Callable[[ScriptRounds], StateKeeper],
        **settings: Any,
    ) -> None:
        super().__init__(part, part.inner, **settings)
        self.models, self.evaluation, self.peers = part.wrapped, evaluation, peers
        self.agreed_state, self.taken, self._idle_rounds = self._agreed, 0, 0
        self.around_write: Callable[[], AbstractContextManager[None]] = nullcontext
        self.may_show: Callable[[], bool] = lambda: True
        self._site_steps: SiteSteps | None = None
        self._wrapper: Callable[[], Any] = lambda: None
        evaluation.add(self, part.wrapped)
        self.remove_at_detach(
            self.skips.watch(self.worker.named[0][1]),
            self.inner.register_state_dict_post_hook(self._with_state),
        )
        self.state_keeper = make_keeper(self)

    @property
    def position(self) -> int:
        """Local steps that the run has taken, also before these rounds began."""
        return self.state_keeper.earlier_steps + super().position

    @property
    def model_is_chosen(self) -> bool:
        """Whether the script has scored the model since the last step, or put other weights in."""
        return self.evaluation.has_scored(self) or self._agreed.model.holds_other_weights()

    def _with_state(self, _: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return self.state_keeper.with_state(state)

    # Local steps.

    def _begin_step(self, call: str) -> None:
        self.state_keeper.step_begins()
        with self.state_keeper.trainable():
            super()._begin_step(call)

    def follow_step(self, receive: Callable[[], None]) -> None:
        """Counts a step that other ranks of this site have taken; `receive` gets their weights."""
        with self.state_keeper.trainable():
            super().follow_step(receive)

    def _step_done(self) -> None:
        keeper, self._idle_rounds = self.state_keeper, 0
        self._count_step()
        keeper.step_ends()
        if not keeper.run_has_ended:
            for _ in range(self.skips.stepped() * keeper.counts_skips):
                self.runner.local_step_done(self.worth)
                self._count_step()
            super()._step_done()
        if keeper.run_has_ended:
            self.skips.forget()
            self.return_to_agreed()

    def _count_step(self) -> int:
        self.worth, progress = self.state_keeper.count_step()
        self.taken += progress
        return self.worth

    def return_to_agreed(self) -> None:
        """Drops this rank's local steps, and puts the agreed model into the parameters."""
        self.runner.drop_local_steps()
        with self.worker.moving():
            self.worker.write_agreed()
        self._agreed.stepped()

    # Ranks that skip a step, or stop, alone.

    def watch_wrapper(self, wrapper: Callable[[], Any], name: str, in_site: bool) -> None:
        """Lets this rank catch up after a step that it has skipped alone.

        Args:
            wrapper: a weak reference to the DDP wrapper of the model.
            name: tells this optimizer from all others in the store.
            in_site: whether that wrapper averages gradients among the ranks of this site.
        """
        self._wrapper, in_step = wrapper, self.peers.in_step
        if in_site and in_step is not None and self.worker.site.size > 1:
            steps = SiteSteps(self.runner, self.skips, in_step, name, self._count_idle_steps)
            self._site_steps = steps

            def catch_up() -> bool:
                return not self.is_stepping and steps.take_part_if_awaited()

            in_step.in_site.append(catch_up)
            self.on_detach.callback(in_step.in_site.remove, catch_up)

    def look_for_skips(self) -> None:
        """Notes a forward pass of training, which under DDP all ranks run."""
        self._ask_site()
        self.skips.forward_begins(getattr(self._wrapper(), "require_backward_grad_sync", True))

    def _ask_site(self) -> None:
        if self._site_steps is None or self.is_stepping or self._in_outer or is_capturing():
            return
        # Under `join()` the ranks tell each other of every step.
        if self._wrapper() is not None and block_of(self) is None:
            self._site_steps.ask()

    def take_part_in(self, round: int) -> bool:
        """Takes part in a round that others wait for; returns False if it has begun that one."""
        worker = self.worker
        if round == COMPARISON and self.resumer.must_compare:
            # This rank has skipped the first step after a start or a resume.
            self.evaluation.put_back()
            with self._amid_the_script():
                self._begin_step("a collective")
                self.runner.local_step_done()
            return True
        if round < self.runner.begun or self.is_stepping or not worker.settings.in_step:
            return False
        self._idle_rounds += 1
        # The first such round may only make up for a step that was skipped.
        if self._idle_rounds == 2 and worker.site.rank == 0:
            log_warning(
                "uneven-end",
                "worker %d has stopped training after round %d, and others have not. It takes part "
                "in their rounds until they stop, too. If the script decides by a score, such as "
                "that of a moving average, average the score over the ranks first",
                worker.members.rank, self.runner.begun - 1,
            )  # fmt: skip
        self._count_idle_steps(math.inf)
        return True

    @contextmanager
    def _amid_the_script(self) -> Iterator[None]:
        moved = [*(p for _, p in self.worker.named), *self.worker.shared.whole]
        with unseen_by_autograd(moved), self.worker.site.without_engine():
            yield

    def _count_idle_steps(self, steps: float) -> None:
        """Like `idle_steps`, wherever the script is."""
        self.skips.forget()
        if self.runner.pacer.speed < 1:  # Whole steps, as the other ranks have counted.
            self._idle(steps, self._count_step)
            return
        self.taken += int(steps) if math.isfinite(steps) else 0
        self._idle(steps, lambda: 1)

    def pass_over(self, steps: int) -> None:
        """Counts so many steps of a faster machine, for which this script has none."""
        self._idle(1, lambda: steps)

    def _idle(self, steps: float, worth: Callable[[], int]) -> None:
        self.evaluation.put_back()
        # The script may be between its forward and its backward pass, or in an evaluation.
        with (
            torch.inference_mode(False),
            self._modes.training(),
            self._agreed.block.others_set_aside(),
        ):
            with self._amid_the_script():
                self.idle_steps(steps, worth)
            self._agreed.stepped()
        if self.state_keeper.run_has_ended:
            self.return_to_agreed()
        self.evaluation.watch()

    # Calls that write the model.

    def sync(self) -> None:
        """Like `LocalSGD.sync`, also during an evaluation."""
        with self._writing():
            self._ask_site()
            super().sync()

    def finish(self, *, written: bool = False) -> None:
        """Like `LocalSGD.finish`, also during an evaluation."""
        with self._writing():
            self._ask_site()
            super().finish(written=written)
        self.has_finished = True

    def keep_saved_model(self) -> None:
        """Ends without a round: the model keeps what `state_dict()` returns now."""
        with self._writing():
            self._agreed.block.keep_saved()

    @contextmanager
    def _writing(self) -> Iterator[None]:
        with self.around_write():
            self.evaluation.put_back()
            yield

    @contextmanager
    def saved_model(self) -> Iterator[None]:
        """Like `agreed_model`, but weights that the script has put into the model stay."""
        if not self.may_show():
            yield
            return
        shown = ExitStack()
        with self.around_write():
            shown.enter_context(super().saved_model())
        try:
            yield
        finally:
            with self.around_write():
                shown.close()

    def detach(self) -> None:
        """Detaches from the optimizer, and from the script's evaluations."""
        self.evaluation.remove(self)
        super().detach()


@contextmanager
def switched(params: Sequence[Tensor]) -> Iterator[None]:
    """Freezes those of these parameters that train, and unfreezes the others, during a block."""
    for p in params:
        p.requires_grad_(not p.requires_grad)
    try:
        yield
    finally:
        for p in params:
            p.requires_grad_(not p.requires_grad)
