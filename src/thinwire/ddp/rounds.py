"""The rounds of one optimizer in a script that was written for DDP.

The script saves and loads only that optimizer. So the rounds' state travels in the optimizer's
`state_dict`, under a key that torch ignores. It lacks the anchor where that equals the saved model.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base import flat, piecewise
from thinwire.ddp.loads import KEY
from thinwire.errors import ConfigError
from thinwire.replica.parameters import Part
from thinwire.replica.summary import sampled
from thinwire.runtime.consistency import checksum_of
from thinwire.runtime.state_dict import marked
from thinwire.trainers.attach import PluggedIn
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.patch import replaced

OF_INNER = ("inner", "state", "param_groups")
"""The keys of a `LocalSGD`'s state that repeat the inner optimizer's."""
MODEL = "model_checksum"
"""The key that takes the anchor's place."""


class Rounds(PluggedIn):
    """Rounds that follow an optimizer of the script.

    Args:
        part: the tensors of wrapped modules that it trains.
        optimizer: the optimizer.
        wrappers: the wrappers of these modules.
        evaluation: shows the agreed model while the script evaluates.
        settings: as `LocalSGD` takes them.
    """

    _to_lose_less = "To keep it, load the optimizer's state after the model is wrapped"

    def __init__(
        self,
        part: Part,
        optimizer: torch.optim.Optimizer,
        wrappers: Sequence[nn.Module],
        evaluation: Evaluation,
        **settings: Any,
    ) -> None:
        self._evaluation, self._reading = evaluation, False
        with _trainable(optimizer):
            super().__init__(part, optimizer, **settings)
            evaluation.add(self, part.wrapped)
        for wrapper in wrappers:
            self._take_place_of(wrapper)
        self._hooks.append(optimizer.register_state_dict_post_hook(self._add_state))

    def _meet_trainer(self, reorder: bool, follow: bool) -> None:
        """Does nothing: the script has shown its wrappers, and saves the optimizer itself."""

    def _begin_step(self, call: str) -> None:
        with _trainable(self.inner):
            super()._begin_step(call)

    def detach(self) -> None:
        """Detaches from the optimizer, and from the script's evaluations."""
        self._evaluation.remove(self)
        super().detach()

    def sync(self) -> None:
        """Like `LocalSGD.sync`, also during an evaluation."""
        self._evaluation.put_back()
        super().sync()

    def finish(self, *, written: bool = False) -> None:
        """Like `LocalSGD.finish`, also during an evaluation."""
        self._evaluation.put_back()
        super().finish(written=written)

    @property
    def was_loaded(self) -> bool:
        """Whether the script has called `load_state_dict` of the model since the last step."""
        return self._agreed.was_loaded

    @property
    def holds_other_weights(self) -> bool:
        """Whether the script has put weights of its own into the model since the last step."""
        return self._agreed.holds_other_weights()

    def keep_saved_model(self) -> None:
        """Ends without a round: the model keeps what `state_dict()` returns now."""
        self._evaluation.put_back()
        self._agreed.keep_saved()

    def continue_from_loaded_weights(self) -> None:
        """Lets training continue from weights that the script has loaded between two rounds.

        They would else count as what this rank has learned, and be compressed. What was not sent
        yet belongs to the old weights, and is dropped.
        """
        worker = self.worker
        shared = worker.members.fixed and worker.settings.in_step
        if self.was_loaded and shared and self.runner.loaded is None and self.holds_other_weights:
            self.runner.drop_local_steps()
            worker.store(replace(worker.first_state(worker.anchor), round=worker.round))

    def _add_state(self, _: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the optimizer's state with that of the rounds; like torch, it copies nothing."""
        if self._reading:
            return state
        self._agreed.state_is_read()
        with replaced(self, "_reading", True):
            own = {**self.runner.state_dict(copies=False), **self._agreed.learned(copies=False)}
        own = {name: value for name, value in own.items() if name not in OF_INNER}
        exact = all(p.dtype == torch.float32 for _, p in self.worker.named)
        if exact and self.worker.settings.in_step:
            own[MODEL] = self._checksum(own.pop("anchor"))
        return {**marked(state, self.runner.begun, self.runner.local), KEY: own}

    def _checksum(self, anchor: Tensor) -> int:
        return checksum_of([sampled(anchor)], self.worker.device)

    def resume(self, saved: dict[str, Any]) -> None:
        """Resumes from the state that the script has loaded into the optimizer.

        If it does not fit, the optimizer's own part stays, and the log says why.
        """
        state = {name: value for name, value in saved.items() if name != MODEL}
        try:
            state["anchor"] = self._anchor_of(saved)
            # The script has loaded the optimizer, and may have changed its rates since.
            state["inner"] = {"state": {}, "param_groups": []}
            unchanged = replaced(self.inner, "load_state_dict", lambda _: None)
            with unchanged, replaced(self, "_reading", True):
                self.load_state_dict(state)
        except ConfigError as error:
            self.runner.explain_loss(f"The rest of the checkpoint was not used: {error}")

    def _anchor_of(self, saved: dict[str, Any]) -> Tensor:
        """Returns a saved state's anchor.

        Raises:
            ConfigError: the model holds other weights. As under DDP, these count.
        """
        params, anchor = self.worker.params, saved.get("anchor")
        if anchor is None:
            anchor = flat.read(params, device=self.worker.device)
            same = self._checksum(anchor) == saved.get(MODEL)
        else:
            agreed = self.exchange.agreed(anchor, saved["mem"]).to(self.worker.device)
            same = len(agreed) == self.worker.spans.d and all(
                map(piecewise.equal, flat.pieces(agreed, params), params)
            )
        if not same:
            raise ConfigError("the model holds other weights than those that were saved with it")
        return anchor


@contextmanager
def _trainable(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Unfreezes the parameters that have a gradient; scripts for GANs freeze them before a step."""
    params = (p for group in optimizer.param_groups for p in group["params"])
    frozen = [p for p in params if p.grad is not None and not p.requires_grad]
    for p in frozen:
        p.requires_grad_(True)
    try:
        yield
    finally:
        for p in frozen:
            p.requires_grad_(False)
