"""The rounds of one optimizer in a script that was written for DDP.

The script saves and loads only that optimizer. So the rounds' state travels in the optimizer's
`state_dict`, under a key that torch ignores. It lacks the anchor where that equals the saved model.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast
from weakref import WeakSet

import torch
from torch import Tensor, nn

from thinwire.base import flat, host, piecewise
from thinwire.base.log import LOG
from thinwire.ddp.in_step import FIRST_STEP, InStep
from thinwire.ddp.loads import KEY, LOADED
from thinwire.ddp.site_steps import SiteSteps
from thinwire.ddp.skips import Skips
from thinwire.errors import ConfigError
from thinwire.internals.torch import is_capturing, unseen_by_autograd, version_of
from thinwire.replica.held import steps_taken
from thinwire.replica.parameters import Part, tensors_of
from thinwire.replica.site import Site, is_sharded, local
from thinwire.replica.summary import sampled
from thinwire.runtime.consistency import checksum_of
from thinwire.runtime.resumer import COMPARISON
from thinwire.runtime.state_dict import ORIGIN, marked
from thinwire.trainers.attach import PluggedIn
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.patch import replaced
from thinwire.trainers.stepping import wrappers_around

OF_INNER = ("inner", "state", "param_groups")
"""The keys of a `LocalSGD`'s state that repeat the inner optimizer's."""
EMPTY: dict[str, Any] = {"state": {}, "param_groups": []}
"""Stands in for the inner optimizer's state, which the script saves and loads itself."""
MODEL = "model_checksum"
"""The key that takes the anchor's place."""
SHARD = "saved_by_shard"
"""The key of the saving rank's number in its site; a state without it is of a site's first rank."""
OUTER_IN_PARTS = (
    "The file has only one rank's part of the outer step's state, so the rest of that starts anew. "
    "For an exact resume, save and load the optimizer's state on each rank"
)

_FOLLOWED: WeakSet[torch.optim.Optimizer] = WeakSet()
"""The optimizers that have had rounds in this process, perhaps under an earlier wrapper."""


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
        self._evaluation = evaluation
        # Of the parameters after the last step; None from the next forward pass on.
        self._stamp: int | None = 0
        self._looks_at_step = False
        self._site_steps: SiteSteps | None = None
        saved = LOADED.get(optimizer)
        trainable = _trainable(optimizer) if saved is None else _trainable_as_saved(part, saved)
        with trainable, _keeping_weights(optimizer, saved is not None, self):
            super().__init__(part, optimizer, way="wrapper", **settings)
            evaluation.add(self, part.wrapped)
            self.skips, self._joined = Skips(self.worker.named[0][1]), 0
            self._hooks.append(self.skips)
        unmarked = self.resumer.loaded is None and self.worker.members.fixed and saved is None
        # A wrapper may have made state of its own in this very step.
        of_this_step = 1 if wrappers_around(optimizer) else 0
        loaded = optimizer not in _FOLLOWED and steps_taken(optimizer) > of_this_step
        _FOLLOWED.add(optimizer)
        if unmarked and loaded and self.worker.members.is_first:
            LOG.warning(
                "the optimizer has loaded a state without rounds, as DDP and "
                "torch.distributed.checkpoint save it: they start at round 0. If rounds ran "
                "before, what they had not sent yet is lost"
            )
        for wrapper in wrappers:
            self._take_place_of(wrapper)
        self._hooks.append(optimizer.register_state_dict_post_hook(self._add_state))

    def _with_sites(self, settings: dict[str, Any], size: int | None) -> dict[str, Any]:
        """Returns the settings as they are: the wrapper has formed the sites."""
        self._names_machines = False
        return settings

    def _meet_trainer(self, reorder: bool, follow: bool) -> None:
        """Does nothing: the script has shown its wrappers, and saves the optimizer itself."""

    def _begin_step(self, call: str) -> None:
        looks, self._looks_at_step = self._looks_at_step, False
        if looks:
            self.continue_from_other_weights()
        with _trainable(self.inner):
            super()._begin_step(call)

    def _step_done(self) -> None:
        self._count_skipped()
        self._joined = 0
        super()._step_done()
        self._stamp, self._looks_at_step = self._stamp_now(), False

    def _count_skipped(self) -> None:
        for _ in range(self.skips.stepped() * self.worker.members.fixed):
            self.runner.local_step_done()

    def pass_counts(self) -> list[int]:
        """Returns the counts by which skipped steps are found."""
        return self.skips.counts()

    def take_pass_counts(self, counts: Sequence[int]) -> None:
        """Continues from the `pass_counts` of the ranks that have taken a step."""
        self.skips.take(*counts[:2])

    def forget_skips(self) -> None:
        """Counts no skipped step until the next step."""
        self.skips.forget()

    def _stamp_now(self) -> int:
        return sum(version_of(p) + local(p).data_ptr() for _, p in self.worker.named)

    def keep_site_in_step(self, in_step: InStep, name: str) -> None:
        """Lets this rank catch up with its machine after a step that it has skipped alone."""
        if self.worker.site.size > 1 and self._site_has_ddp():
            steps = self._site_steps = SiteSteps(self.runner, self.skips, in_step, name, self._pass)

            def join() -> bool:
                return not self.is_stepping and steps.join_awaited()

            in_step.in_site.append(join)
            self._undo.callback(in_step.in_site.remove, join)

    def _site_has_ddp(self) -> bool:
        return self.worker.site.formed

    def _wrapper(self) -> Any:
        return self._wrappers[0]() if self._wrappers else None

    def _ask_site(self) -> None:
        if self._site_steps is None or self.is_stepping or self._in_outer or is_capturing():
            return
        # Under `join()` the ranks tell each other of every step.
        if self._wrapper() is not None and self._site_join() is None:
            self._site_steps.ask()

    def _look_for_skips(self) -> None:
        self._ask_site()
        self.skips.forward_begins(getattr(self._wrapper(), "require_backward_grad_sync", True))

    def forward_begins(self) -> None:
        """Looks for other weights before a training forward pass, if there is a sign of some."""
        self._look_for_skips()
        stamp, self._stamp = self._stamp, None
        if stamp is None:
            return  # Before a second pass, an optimizer such as SAM moves the weights itself.
        likely = stamp != self._stamp_now() or self._evaluation.has_scored(self)
        if likely and not is_capturing():
            self.continue_from_other_weights()
        else:
            # A write through `.data` leaves no sign. On a device each look is a wait, so there the
            # next round finds it; see replica/writes/.
            self._looks_at_step = self.worker.named[0][1].device.type == "cpu"

    def join_round(self, round: int) -> bool:
        """Takes part in a round that others wait for; returns False if it has begun that one."""
        worker = self.worker
        if round == COMPARISON and self.resumer.must_compare:
            # This rank has skipped the first step after a start or a resume.
            self._evaluation.put_back()
            with self._amid_the_script():
                self._begin_step("a collective")
                self.runner.local_step_done()
            return True
        if round < self.runner.begun or self.is_stepping or not worker.settings.in_step:
            return False
        self._joined += 1
        # The first such round may only make up for a step that was skipped.
        if self._joined == 2 and worker.site.rank == 0:
            LOG.warning(
                "worker %d has stopped training after round %d, and others have not. It takes part "
                "in their rounds until they stop, too. If the script decides by a score, such as "
                "that of a moving average, average the score over the ranks first",
                worker.members.rank, self.runner.begun - 1,
            )  # fmt: skip
        self._pass(math.inf)
        return True

    @contextmanager
    def _amid_the_script(self) -> Iterator[None]:
        moved = [*(p for _, p in self.worker.named), *self.worker.shared.whole]
        with unseen_by_autograd(moved), self.worker.site.without_engine():
            yield

    def _pass(self, steps: float) -> None:
        """Like `idle_steps`, wherever the script is."""
        self.skips.forget()
        self._evaluation.put_back()
        # The script may be between its forward and its backward pass, or in an evaluation.
        with (
            torch.inference_mode(False),
            self._modes.training(),
            self._agreed.block.others_set_aside(),
        ):
            with self._amid_the_script():
                self.idle_steps(steps)
            self._agreed.stepped()
        self._evaluation.watch()

    def detach(self) -> None:
        """Detaches from the optimizer, and from the script's evaluations."""
        self._evaluation.remove(self)
        super().detach()

    def sync(self) -> None:
        """Like `LocalSGD.sync`, also during an evaluation."""
        self._evaluation.put_back()
        self._ask_site()
        super().sync()

    def finish(self, *, written: bool = False) -> None:
        """Like `LocalSGD.finish`, also during an evaluation."""
        self._evaluation.put_back()
        self._ask_site()
        super().finish(written=written)

    @property
    def is_settled(self) -> bool:
        """Whether the script has scored the model since the last step, or put other weights in."""
        return self._evaluation.has_scored(self) or self._agreed.model.holds_other_weights()

    def keep_saved_model(self) -> None:
        """Ends without a round: the model keeps what `state_dict()` returns now."""
        self._evaluation.put_back()
        self._agreed.block.keep_saved()

    def continue_from_other_weights(self) -> None:
        """Lets training continue from weights that the script has put in between two rounds.

        They would else count as what this rank has learned, and be compressed.
        """
        worker = self.worker
        shared = worker.members.fixed and worker.settings.in_step and self.resumer.loaded is None
        # One rank must not drop what its site applies together. The next round takes the write.
        shared = shared and not self.runner.applies_in_site
        if shared and self._agreed.model.trains_on_from_others():
            self.runner.drop_local_steps()
            worker.note_replaced()

    def _add_state(self, _: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the optimizer's state with that of the rounds; like torch, it copies nothing."""
        self._agreed.reads.state_is_read()
        with self._without_inner():
            own = {
                **self.saver.state_dict(copies=False),
                **self._agreed.loads.learned(copies=False),
            }
        own = {name: value for name, value in own.items() if name not in OF_INNER}
        exact = all(p.dtype == torch.float32 for _, p in self.worker.named)
        if exact and "written" not in own and self.worker.settings.in_step:
            own[MODEL] = self._checksum(self._whole(own.pop("anchor")))
        if self.worker.site.rank:
            own[SHARD] = self.worker.site.rank
        return {**marked(state, self.runner.begun, self.runner.local), KEY: own}

    @contextmanager
    def _without_inner(self) -> Iterator[None]:
        """Keeps the rounds from saving and loading the optimizer, which the script does itself."""
        saves = replaced(self.inner, "state_dict", lambda: EMPTY)
        with saves, replaced(self.inner, "load_state_dict", lambda _: None):
            yield

    def _whole(self, anchor: Tensor) -> Tensor:
        """Returns the anchor with the rows of the site's other ranks, which all ranks can check."""
        worker = self.worker
        if not worker.site.formed:
            return anchor
        copies = [cast(Tensor, worker.copies.of(p)) for _, p in worker.named]
        return flat.read(copies, device=worker.device)

    def _checksum(self, anchor: Tensor) -> int:
        return checksum_of([sampled(anchor)], self.worker.device)

    def resume(self, saved: dict[str, Any]) -> None:
        """Resumes from the state that the script has loaded into the optimizer.

        If it does not fit, the optimizer's own part stays, and the log says why.
        """
        # What was posted before may name a round that is now to come again.
        self.runner.announce_wait(FIRST_STEP)
        state = {name: value for name, value in saved.items() if name not in (MODEL, SHARD)}
        try:
            state["anchor"] = self._anchor_of(saved)
            state["inner"] = EMPTY
            # Of another rank of a site, the rounds take only what a plain optimizer would load.
            plain: dict[str, Any] = {"state": {}, "param_groups": [{}]}
            state |= marked(plain, state.get("round", 0), state.get("local", 0))
            with self._without_inner():
                self.load_state_dict(state)
            if saved.get("outer") and getattr(self.resumer.loaded, "kind", "") == "inner":
                self.resumer.explain_loss(OUTER_IN_PARTS, saved.get(ORIGIN, ""))
        except ConfigError as error:
            why = f"The rest of the checkpoint was not used: {error}"
            self.resumer.explain_loss(why, saved.get(ORIGIN, ""))

    def _anchor_of(self, saved: dict[str, Any]) -> Tensor:
        """Returns a saved state's anchor.

        Raises:
            ConfigError: the model holds other weights. As under DDP, these count.
        """
        worker, anchor = self.worker, saved.get("anchor")
        if anchor is not None and not worker.settings.in_step:
            # Each rank has a model of its own, and at the DDP line all have received rank 0's.
            return cast(Tensor, anchor)
        known = dict(tensors_of(worker.given))
        whole = [local(known[n]) for n in saved.get("layout", worker.spans.names) if n in known]
        # The rank that saved it may have had a site, of any size.
        size = (
            1
            if any(map(is_sharded, known.values()))
            else saved.get("settings", {}).get("shards", 1)
        )
        site = Site(saved.get(SHARD, 0) % size, size)
        params = [site.piece(p) for p in whole]
        if anchor is None:
            anchor = flat.read(whole, device=worker.device)
            same = self._checksum(anchor) == saved.get(MODEL)
            anchor = anchor if size == 1 else flat.read(params, device=worker.device)
        else:
            held = saved["written"]["start"] if "written" in saved else anchor
            same = len(held) == sum(p.numel() for p in params) and all(
                map(piecewise.equal, flat.pieces(held.to(worker.device), params), params)
            )
        if not same:
            raise ConfigError("the model holds other weights than those that were saved with it")
        return anchor


@contextmanager
def _keeping_weights(
    optimizer: torch.optim.Optimizer, loaded: bool, rounds: Rounds
) -> Iterator[None]:
    """Undoes that a loaded model gets rank 0's weights as it joins: rank 0 may have loaded none."""
    params = [local(p) for group in optimizer.param_groups for p in group["params"]]
    kept = [p.detach().to(host.CPU, copy=True) for p in params] if loaded else []
    yield
    if rounds.worker.members.fixed and rounds.worker.settings.in_step:
        with torch.no_grad():
            for p, before in zip(params, kept, strict=False):
                if not piecewise.equal(before.to(p.device), p):
                    p.copy_(before)


def _trainable(optimizer: torch.optim.Optimizer) -> AbstractContextManager[None]:
    """Unfreezes the parameters that have a gradient; scripts for GANs freeze them before a step."""
    params = (p for group in optimizer.param_groups for p in group["params"])
    return switched([p for p in params if p.grad is not None and not p.requires_grad])


def _trainable_as_saved(part: Part, saved: dict[str, Any]) -> AbstractContextManager[None]:
    """Lets those parameters train with which a saved run began, whatever is frozen right now."""
    names = {name for name, _, _, kind, *_ in saved.get("tensors", ()) if kind == "parameter"}
    named = dict(part.named_parameters())
    if not names or not names <= named.keys():
        return _trainable(part.inner)
    return switched([p for name, p in named.items() if p.requires_grad != (name in names)])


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
