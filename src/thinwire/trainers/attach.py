"""`tw.attach`: rounds for an optimizer that the program continues to step itself.

For loops that own their optimizer, as a trainer's does: it stays the object that the loop, its
schedulers and its scaler hold.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import finalize, ref

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook

from thinwire.base.flat import unwrapped_name
from thinwire.base.heap import KEEPS_GRADIENTS, Wrapper, wrappers_of, wraps
from thinwire.base.private_apis.torch import is_sharded
from thinwire.base.warning import log_warning, warn
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.resolve import RANKS, Way, resolve_ranks
from thinwire.local_steps.runtime.state_dict import marked
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.parameters import Given
from thinwire.trainers.accelerate import accelerator_of, hooks_of_accelerator, sent_model
from thinwire.trainers.hooked import HookedRounds, innermost
from thinwire.trainers.site_ddp import average_others, inside_of
from thinwire.trainers.sites import check_size, process_group_of, with_sites
from thinwire.trainers.wrapper import ReplacedWrappers, is_plain


class Attached(HookedRounds):
    """A `LocalSGD` that counts each step of its inner optimizer as a local step.

    `attach` makes it. `sync`, `round`, `stats`, `state_dict` and the others work as in `LocalSGD`.
    Its `before_step` and `after_step` are lists of functions that it calls around each local step.
    """

    _in_users_loop = True
    _to_lose_less = "To keep it, also save and load state_dict() of what attach() returned"

    def __init__(
        self,
        given: Given,
        optimizer: torch.optim.Optimizer,
        *,
        reorder: bool = True,
        follow: bool = True,
        ranks_per_worker: int | None = None,
        **settings: Any,
    ) -> None:
        optimizer = innermost(optimizer)
        if isinstance(optimizer, LocalSGD):
            raise ConfigError(
                "this optimizer is a LocalSGD, which runs rounds already. Use a plain optimizer, "
                "and name the group here, such as group=tw.HubGroup(address)"
            )
        self.inner = optimizer
        super().__init__(given, optimizer, **self._with_sites(settings, ranks_per_worker))
        self._wrappers = ReplacedWrappers(self)
        try:
            self._meet_trainer(reorder, follow)
        except BaseException:
            self.on_detach.close()
            raise

    def _with_sites(self, settings: dict[str, Any], size: int | None) -> dict[str, Any]:
        """Returns the settings, with a site for each machine where a trainer has wrapped the model.

        A loop that has made its own wrapper gets sites only if it asks for them.
        """
        check_size(size)
        if settings.get("site") is None:
            size = resolve_ranks(size)
        group, params = process_group_of(settings.get("group")), params_of(self.inner)
        found = []
        if group is not None and settings.get("site") is None and not any(map(is_sharded, params)):
            found = wrappers_of(params, dist.get_process_group_ranks(group))
        if found and all(map(is_plain, found)):
            # thinwire's own wrapper has formed its site already.
            formed = any(inside_of(each) is not None for each in found)
            if size is not None or formed or accelerator_of(self.inner)[0] is not None:
                self._names_machines = False
                return with_sites(settings, size)
        if size not in (None, 1):
            raise ConfigError(
                f"{RANKS}={size} needs a process group, no site=, and a model that is wrapped "
                "in DistributedDataParallel over all its ranks before attach() is called. Else "
                f"only {RANKS}=1 is possible"
            )
        self._names_machines = self._names_machines and size is None
        return settings

    def _meet_trainer(self, reorder: bool, follow: bool) -> None:
        """Finds the Accelerator and the DDP wrappers of this optimizer, if it has any."""
        accelerator, number = accelerator_of(self.inner)
        across = self.runner.group.global_ranks
        wrappers = wrappers_of(params_of(self.inner), across)
        senders = [each for each in wrappers if not hasattr(each, KEEPS_GRADIENTS)]
        sent = sent_model(accelerator, senders)
        self.stats.count_program(sent)
        if accelerator is not None:
            after_step = self.after_step if follow else None
            self.remove_at_detach(
                *hooks_of_accelerator(self, accelerator, number, sent, reorder, after_step)
            )
        elif self._in_users_loop:
            self.remove_at_detach(self.inner.register_state_dict_post_hook(self._mark))
        for wrapper in wrappers:
            self._wrappers.add(wrapper)
        if wrappers:
            self.average_beside(wrappers)
        if self._in_users_loop and wrappers and self.worker.members.is_first:
            _name_unwrapped(self, wrappers)
        if len(across) > 1:
            later = register_module_module_registration_hook(partial(_wrapped_later, ref(self)))
            self.remove_at_detach(later)
            finalize(self, later.remove)

    def average_beside(self, wrappers: Sequence[nn.Module]) -> None:
        """Averages in this rank's machine the gradients of parameters outside these wrappers."""
        if (site := self.worker.site).formed:
            params = (p for _, p in self.worker.named)
            self.remove_at_detach(*average_others(params, wrappers, site))

    def _mark(self, _: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return marked(state, self.runner.begun, self.runner.local)


class PluggedIn(Attached):
    """Rounds inside a trainer or a script that knows nothing of them.

    Their creator swaps in the global model for evaluations, and saves their state.
    """

    _warns_of_scores = _in_users_loop = False

    def __init__(
        self, given: Given, optimizer: torch.optim.Optimizer, *, way: Way = "call", **settings: Any
    ) -> None:
        self._way = way
        super().__init__(given, optimizer, **settings)


def _wrapped_later(rounds: ref[Attached], holder: nn.Module, name: str, module: Any) -> None:
    """Finds a DDP wrapper that is made after `attach`, at the moment it registers its module."""
    if not isinstance(holder, Wrapper) or name != "module" or (found := rounds()) is None:
        return
    if wraps(holder, module, params_of(found.inner), found.runner.group.global_ranks):
        # torch calls this just before it sets the attribute.
        vars(holder)["module"] = module
        try:
            found._wrappers.add(holder)
        finally:
            del vars(holder)["module"]
        found.stats.count_program(sum(p.nbytes for p in module.parameters()))


def _name_unwrapped(rounds: Attached, wrappers: Sequence[Wrapper]) -> None:
    """Warns of tensors that the rounds synchronize, although DDP would keep them per rank."""
    wrapped = {
        id(p)
        for each in wrappers
        for name, p in each.module.named_parameters()
        if name not in each.parameters_to_ignore
    }
    if outside := [name for name, p in rounds.worker.named if id(p) not in wrapped]:
        warn(
            "per-rank-tensors",
            f"DDP leaves {unwrapped_name(outside[0])!r} to each rank, but attach() shares all that "
            "it is given, starting from rank 0's. If each rank is to have its own, use "
            "thinwire.DistributedDataParallel in place of DDP and attach()",
        )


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
        log_warning(
            "slow-machine",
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
    ranks_per_worker: int | None = None,
    **settings: Any,
) -> Attached:
    """Counts an optimizer's steps as local steps, and runs a round after every H of them.

    For loops that own their optimizer: they continue to step, save and schedule it.

    Args:
        model_or_params: as `LocalSGD` takes it. A `DistributedDataParallel` around it, made before
            or after this call, no longer sends gradients between workers.
        optimizer: any of `torch.optim`, over exactly those parameters, or Accelerate's wrapper of
            one.
        reorder: with Accelerate in a bucket, a quorum or a hub, whether this worker reads the
            training data in an order of its own, and has its own seed for dropout; see `own_order`.
        follow: in the same setups, whether the prepared schedulers skip the steps that the run has
            taken without this worker. End your loop by `position`.
        ranks_per_worker: how many ranks are one worker, with DDP among them; the model must be
            wrapped before this call. With Accelerate by default those of a machine, else 1.
        settings: as `LocalSGD` takes them: a preset, `group`, `late`, ...

    Returns:
        The rounds: call their `finish()` after the last step; `round` and `stats` count them.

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
    own: dict[str, Any] = {"reorder": reorder, "follow": follow, RANKS: ranks_per_worker}
    return Attached(model_or_params, optimizer, **own, **settings)
