"""`tw.attach`: rounds for an optimizer that the program continues to step itself.

For loops that own their optimizer, as a trainer's does: it stays the object that the loop, its
schedulers and its scaler hold.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from thinwire.base.heap import gradient_senders
from thinwire.errors import ConfigError
from thinwire.internals.torch import set_handles_scaling
from thinwire.optimizer import LocalSGD, only_makes_state, unscale
from thinwire.replica.parameters import Given
from thinwire.replica.summary import LOG
from thinwire.trainers.accelerate import hooks_of_accelerator


class Attached(LocalSGD):
    """A `LocalSGD` that follows its inner optimizer: each step of that is a local step.

    `attach` makes it. `sync`, `round`, `stats`, `state_dict` and the others work as in `LocalSGD`.
    """

    def __init__(
        self,
        given: Given,
        optimizer: torch.optim.Optimizer,
        *,
        reorder: bool = True,
        follow: bool = True,
        **settings: Any,
    ) -> None:
        if isinstance(optimizer, LocalSGD):
            raise ConfigError(
                "this optimizer is a LocalSGD, which runs rounds already. Use a plain optimizer, "
                "and name the group here, such as group=tw.HubGroup(address)"
            )
        super().__init__(given, optimizer, **settings)
        self.after_step: list[Callable[[], None]] = []
        accelerated = hooks_of_accelerator(self, reorder, self.after_step if follow else None)
        self._keep_gradients_home()
        self._steps_inner = True
        self._makes_state = False
        self._left_out: list[tuple[Tensor, Tensor]] = []
        # A scaler would leave out a step whose gradients overflow on one rank alone, and the
        # ranks' rounds would be out of step. So it must call each step, and pass on what it found.
        self._scales_itself = set_handles_scaling(optimizer, True)
        # The hooks keep this object alive: if the program drops it, rounds continue.
        self._hooks = [
            optimizer.register_step_pre_hook(self._before_step),
            optimizer.register_step_post_hook(self._after_step),
            *accelerated,
        ]

    def step(self, closure: Any = None) -> Any:
        """Always raises an error, since the program steps the inner optimizer.

        Raises:
            ConfigError: always.
        """
        raise ConfigError(
            "this object only follows your optimizer. Call step() on your own optimizer. After the "
            "last step, call sync() on this object"
        )

    def _keep_gradients_home(self) -> None:
        """Stops a trainer's DistributedDataParallel from sending gradients between workers."""
        params = [p for held in self.inner.param_groups for p in held["params"]]
        for wrapper in gradient_senders(params, self.runner.group.global_ranks):
            # As its own no_sync() does, but permanently.
            wrapper.require_backward_grad_sync = wrapper.require_forward_param_sync = False

    def detach(self) -> None:
        """Detaches from the inner optimizer: its steps no longer count as local steps."""
        for hook in self._hooks:
            hook.remove()
        set_handles_scaling(self.inner, self._scales_itself)
        self._modes.detach()
        self.worker.detach()
        self.runner.group.release()

    def _before_step(self, inner: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        self._makes_state = only_makes_state(self.inner)
        if self._makes_state:
            return
        self._agreed.check_hidden("the optimizer's step()")
        self.runner.group.before_step(self.worker)
        self.runner.notice_changes()
        if not self._scales_itself:
            self._unscale(inner)
        # The first argument is the optimizer itself.
        self._inner_traffic.before_step(args[1] if len(args) > 1 else kwargs.get("closure"))

    def _unscale(self, inner: torch.optim.Optimizer) -> None:
        """Does what a gradient scaler leaves to the optimizer."""
        scale, found = getattr(inner, "grad_scale", None), getattr(inner, "found_inf", None)
        # Optimizers that cannot unscale raise an error if they find these attributes.
        for name in ("grad_scale", "found_inf"):
            if hasattr(inner, name):
                setattr(inner, name, None)
        params = [p for group in inner.param_groups for p in group["params"] if p.grad is not None]
        if found is not None and bool(found):
            # Without gradients a step changes nothing.
            self._left_out = [(p, p.grad) for p in params if p.grad is not None]
            for p in params:
                p.grad = None
        else:
            unscale(inner, scale)

    def _after_step(self, inner: torch.optim.Optimizer, _args: Any, _kwargs: Any) -> None:
        for p, grad in self._left_out:
            p.grad = grad
        self._left_out = []
        if not self._makes_state:
            self._inner_traffic.after_step()
            self.runner.local_step_done()
            self._agreed.stepped()
            for call in self.after_step:
                call()


def check_trainer(rounds: Attached) -> None:
    """Raises a ConfigError if a trainer's ranks would not reach its end together.

    A trainer evaluates, saves and ends after a number of steps, on all ranks at once.
    """
    worker = rounds.worker
    if worker.settings.timed is None or not worker.has_others:
        return
    if rounds.runner.group.needs_others:
        rounds.leave()
        raise ConfigError(
            f"H={rounds.H!r}: ranks take unequal numbers of steps, but a trainer evaluates, saves "
            "and ends after the same number on all of them. Give a number for H, let the workers "
            "meet in a bucket (group=tw.Bucket(...)) or at a hub, or write the loop yourself with "
            "tw.attach"
        )
    if worker.members.is_first and worker.members.has_peers:
        LOG.warning(
            "%s: rounds go by the clock, and each trainer counts its own steps: a slower worker is "
            "earlier in the learning-rate schedule, and ends later. For one schedule give a number "
            "for H", rounds.runner.group.name,
        )  # fmt: skip


def attach(
    model_or_params: Given,
    optimizer: torch.optim.Optimizer,
    *,
    reorder: bool = True,
    follow: bool = True,
    **settings: Any,
) -> Attached:
    """Counts an optimizer's steps as local steps, and runs a round after every H of them.

    For loops that own their optimizer: they continue to step, save and schedule it.

    Args:
        model_or_params: as `LocalSGD` takes it. If a trainer has wrapped it in
            `DistributedDataParallel`, the wrapper no longer sends gradients between workers.
        optimizer: any of `torch.optim`, over exactly those parameters, or Accelerate's wrapper of
            one.
        reorder: with Accelerate in a bucket, a quorum or a hub, whether this worker reads the
            training data in an order of its own, and has its own seed for dropout; see `own_order`.
        follow: there, whether the prepared schedulers skip the steps that the run has taken without
            this worker. End your loop by `position`.
        settings: as `LocalSGD` takes them: a preset, `group`, `late`, ...

    Returns:
        The rounds: call their `sync()` after the last step; `round` and `stats` count them.

    Example:
        >>> import thinwire as tw
        >>> model = torch.nn.Linear(4, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> rounds = tw.attach(model, optimizer, **tw.qsparse_local_sgd(H=2))
        >>> for _ in range(4):
        ...     optimizer.zero_grad()
        ...     model(torch.ones(1, 4)).sum().backward()
        ...     optimizer.step()
        >>> rounds.round
        2
    """
    while isinstance(inside := getattr(optimizer, "optimizer", None), torch.optim.Optimizer):
        # Accelerate's wrapper leaves some steps out, so this follows the optimizer inside.
        optimizer = inside
    return Attached(model_or_params, optimizer, reorder=reorder, follow=follow, **settings)
