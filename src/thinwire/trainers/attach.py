"""`tw.attach`: rounds for an optimizer that the program continues to step itself.

For loops that own their optimizer, as a trainer's does: it stays the object that the loop, its
schedulers and its scaler hold.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from functools import wraps as wrapping
from types import MethodType
from typing import Any
from weakref import finalize, ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook

from thinwire.base.flat import unwrapped_name
from thinwire.base.heap import KEEPS_GRADIENTS, Wrapper, wrappers_of, wraps
from thinwire.base.log import warn
from thinwire.errors import ConfigError
from thinwire.internals.torch import (
    comm_hooks,
    has_overflowed,
    never_compiled,
    rebuild_buckets,
    set_handles_scaling,
)
from thinwire.optimizer import LocalSGD, only_makes_state, unscale
from thinwire.replica.held import params_of
from thinwire.replica.parameters import Given
from thinwire.replica.site import is_sharded
from thinwire.replica.summary import LOG
from thinwire.resolve import Way, resolve_ranks
from thinwire.runtime.modes import Modes
from thinwire.runtime.state_dict import marked
from thinwire.trainers.accelerate import accelerator_of, hooks_of_accelerator, sent_model
from thinwire.trainers.patch import replaced
from thinwire.trainers.site_ddp import average_others, inside_of
from thinwire.trainers.site_join import SiteJoin
from thinwire.trainers.sites import ARGUMENT, check_size, process_group_of, with_sites
from thinwire.trainers.stepping import is_in_step, wrappers_around
from thinwire.trainers.wrapper import in_place_of, is_plain, site_join_of, tell_joined_ranks

HALF_HOOKS = ("fp16_compress_hook", "bf16_compress_hook")
"""DDP's communication hooks that send gradients in 16 bits."""


class Attached(LocalSGD):
    """A `LocalSGD` that follows its inner optimizer: each step of that is a local step.

    `attach` makes it. `sync`, `round`, `stats`, `state_dict` and the others work as in `LocalSGD`.

    Attributes:
        before_step, after_step: functions that are called around each local step.
        is_stepping: whether the inner optimizer is in its step.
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
        self.before_step: list[Callable[[], None]] = []
        self.after_step: list[Callable[[], None]] = []
        self._steps_inner = self._first_step = True
        self._makes_state = self.is_stepping = self._idle = False
        # Running calls of `super().step()`; whether a wrapper is in its step, and has stepped.
        self._nested, self._in_outer, self._stepped_inside = 0, False, False
        self._around: list[ref[Any]] = []
        self._left_out: list[tuple[Tensor, Tensor]] = []
        self._wrappers: list[ref[nn.Module]] = []
        self._undo = ExitStack()
        # The hooks keep this object alive: if the program drops it, rounds continue.
        self._hooks: list[Any] = [
            optimizer.register_step_pre_hook(never_compiled(self._before_step)),
            optimizer.register_step_post_hook(never_compiled(self._after_step)),
        ]
        try:
            self._meet_trainer(reorder, follow)
        except BaseException:
            for hook in self._hooks:
                hook.remove()
            raise
        # A scaler would leave out a step whose gradients overflow on one rank alone, and the
        # ranks' rounds would be out of step. So it must call each step, and pass on what it found.
        self._scales_itself = set_handles_scaling(optimizer, True)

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
                f"{ARGUMENT}={size} needs a process group, no site=, and a model that is wrapped "
                "in DistributedDataParallel over all its ranks before attach() is called. Else "
                f"only {ARGUMENT}=1 is possible"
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
            self._hooks += hooks_of_accelerator(
                self, accelerator, number, sent, reorder, after_step
            )
        elif self._in_users_loop:
            self._hooks.append(self.inner.register_state_dict_post_hook(self._mark))
        for wrapper in wrappers:
            self._take_place_of(wrapper)
        if wrappers:
            self.average_beside(wrappers)
        if self._in_users_loop and wrappers and self.worker.members.is_first:
            _name_unwrapped(self, wrappers)
        if len(across) > 1:
            later = register_module_module_registration_hook(partial(_wrapped_later, ref(self)))
            self._hooks.append(later)
            finalize(self, later.remove)

    def average_beside(self, wrappers: Sequence[nn.Module]) -> None:
        """Averages in this rank's machine the gradients of parameters outside these wrappers."""
        if (site := self.worker.site).formed:
            self._hooks += average_others((p for _, p in self.worker.named), wrappers, site)

    def _take_place_of(self, wrapper: nn.Module) -> None:
        """Stops a DDP wrapper from sending gradients between workers."""
        self._undo.enter_context(in_place_of(wrapper, ref(self), self.worker.site))
        if not self._wrappers and self.worker.members.fixed:
            self.runner.on_begin.append(self._tell_joined_ranks)
        self._wrappers.append(ref(wrapper))

    def _live_wrappers(self) -> list[nn.Module]:
        return [wrapper for each in self._wrappers if (wrapper := each()) is not None]

    def _tell_joined_ranks(self) -> None:
        for wrapper in () if self._idle else self._live_wrappers():
            tell_joined_ranks(wrapper)

    def idle_round(self) -> None:
        """Takes part in the next round without further steps, for ranks that still take some."""
        self.idle_steps(math.inf)

    def idle_steps(self, steps: float) -> None:
        """Counts so many local steps without taking them, or fewer if one begins a round."""
        for call in self.before_step:
            call()
        begun, self._idle = self.runner.begun, True
        try:
            while self.runner.begun == begun and steps:
                self.runner.local_step_done()
                steps -= 1
        finally:
            self._idle = False
        self._agreed.stepped()

    def follow_step(self, receive: Callable[[], None]) -> None:
        """Counts a step that other ranks of this site have taken; `receive` gets their weights."""
        for call in self.before_step:
            call()
        self.runner.notice_changes(self.resumer.compare_start)
        receive()
        self.worker.inner_watch.count_decay(of_all=True)
        self._step_done()

    def pass_counts(self) -> list[int]:
        """Returns what it counts of forward and backward passes, for ranks that only follow."""
        return []

    def take_pass_counts(self, counts: Sequence[int]) -> None:
        """Continues from the `pass_counts` of the ranks that have taken a step."""

    def forget_skips(self) -> None:
        """Counts no skipped step until the next step."""

    def compare_with(self, hooks: Sequence[Any]) -> None:
        """Makes `stats` compare with a DDP that has these communication hooks."""
        for name in (getattr(hook, "__name__", "") for hook in hooks):
            if name in HALF_HOOKS:
                self.worker.compare_with_half_precision()
            elif name != "allreduce_hook":
                self.stats.claim_nothing()

    def saved_model(self) -> AbstractContextManager[None]:
        """Like `agreed_model`, but weights that the program has put into the model stay."""
        return self._agreed.block.shown(as_saved=True)

    def holds_own_weights(self) -> bool:
        """Returns whether the model holds this rank's local steps, and not what is saved."""
        return self._agreed.block.holds_own_weights()

    def trains_on(self, inputs: Any) -> None:
        """Is given the arguments of a forward pass of training."""

    def note_own_score(self) -> None:
        """Notes that the model runs without gradients on this rank's own weights."""
        self._agreed.model.scored_own = True

    def name_own_average(self) -> None:
        """Warns once if the model is evaluated with an average of this rank's own weights."""
        self._agreed.name_own_average()

    def _mark(self, _: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return marked(state, self.runner.begun, self.runner.local)

    def step(self, closure: Any = None) -> Any:
        """Always raises an error, since the program steps the inner optimizer.

        Raises:
            ConfigError: always.
        """
        raise ConfigError(
            "this object only follows your optimizer. Call step() on your own optimizer. After the "
            "last step, call finish() on this object"
        )

    def detach(self) -> None:
        """Detaches from the inner optimizer: its steps no longer count as local steps."""
        for hook in self._hooks:
            hook.remove()
        self._undo.close()
        set_handles_scaling(self.inner, self._scales_itself)
        self._modes.detach()
        self.worker.detach()
        self.runner.group.release()

    def _before_step(self, inner: torch.optim.Optimizer, args: Any, kwargs: Any) -> Any:
        # torch runs the hooks again in `super().step()`. But the last step may also have failed.
        self._nested = self._nested + 1 if self.is_stepping and is_in_step(inner) else 0
        if self._nested:
            return None
        self._makes_state = only_makes_state(self.inner)
        if self._makes_state:
            return None
        if not self._in_outer:
            self._begin_local_step()
        self.is_stepping = True
        if not self._scales_itself:
            self._unscale(inner, kwargs.pop("grad_scaler", None))
        # The first argument is the optimizer itself.
        given = args[1] if len(args) > 1 else kwargs.get("closure")
        closure = self.traffic.before_step(given if callable(given) else None)
        if getattr(inner, "grad_scale", None) is None:  # Else the gradients are still scaled.
            closure = self.worker.with_correction(closure)
        if closure is None:
            return args, kwargs
        if len(args) > 1:
            return (inner, closure, *args[2:]), kwargs
        return args, {**kwargs, "closure": closure}

    def _begin_local_step(self) -> None:
        for call in self.before_step:
            call()
        self._begin_step("the optimizer's step()")

    def _unscale(self, inner: torch.optim.Optimizer, scaler: Any) -> None:
        """Does what a gradient scaler leaves to the optimizer, as attributes or as an argument."""
        scale, found = getattr(inner, "grad_scale", None), getattr(inner, "found_inf", None)
        if scaler is not None:
            scale, found = None, has_overflowed(scaler, inner)
        # Optimizers that cannot unscale raise an error if they find these attributes.
        for name in ("grad_scale", "found_inf"):
            if hasattr(inner, name):
                setattr(inner, name, None)
        params = [p for group in inner.param_groups for p in group["params"] if p.grad is not None]
        if found is not None and bool(found):
            self.worker.placement.budget.step_is_skipped()
            # Without gradients a step changes nothing.
            self._left_out = [(p, p.grad) for p in params if p.grad is not None]
            for p in params:
                p.grad = None
        else:
            unscale(inner, scale)

    def _after_step(self, inner: torch.optim.Optimizer, _args: Any, _kwargs: Any) -> None:
        if self._nested:
            self._nested -= 1
            return
        self.is_stepping, self._stepped_inside = False, not self._makes_state
        if self._stepped_inside and not self._in_outer:
            found = self._follow_wrappers()
            self._end_local_step()
            # The rest of the wrapper's step is still to come, and is no write by the program.
            self.worker.writes.edits.ignores_next |= found

    def _follow_wrappers(self) -> bool:
        """Makes a local step end with that of a wrapper which keeps weights; True if it is new."""
        watch = self.worker.inner_watch
        if self._first_step:
            around = wrappers_around(self.inner)
            watch.wrappers.update({id(each): each for each in around})
            self._around = list(map(ref, around))
        # A wrapper may make its weights only after some steps.
        if self._around and watch.kept() and (outer := self._around[-1]()) is not None:
            self._around, step, follow = [], outer.step, never_compiled(self._outer_step)
            # A method, since a scheduler that is made later wraps its function.
            whole = wrapping(type(outer).step)(lambda _, *a, **named: follow(step, *a, **named))
            self._undo.enter_context(replaced(outer, "step", MethodType(whole, outer)))
            self._undo.callback(Modes(outer, self.worker).detach)
            return True
        return False

    def _outer_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._begin_local_step()
        self._in_outer, self._stepped_inside = True, False
        try:
            loss = step(*args, **kwargs)
        finally:
            self._in_outer = False
        if self._stepped_inside:
            self._end_local_step()
        return loss

    def _end_local_step(self) -> None:
        self._after_inner_step()
        while self._left_out:
            p, grad = self._left_out.pop()
            p.grad = grad
        first, self._first_step = self._first_step, False
        for wrapper in self._live_wrappers():
            # Programs register hooks right after the DDP line, which may come after `attach`.
            self.compare_with(comm_hooks(wrapper) if first else ())
        if (joining := self._site_join()) is not None:
            joining.stepped(self)
        else:
            self._let_one_evaluate()
        self._step_done()

    def _site_join(self) -> SiteJoin | None:
        """Returns the `join()` block that this rank's site is in, if it is in one."""
        return next(filter(None, map(site_join_of, self._live_wrappers())), None)

    def _let_one_evaluate(self) -> None:
        """Sends now what DDP sends in its second pass, which may be one rank's evaluation."""
        for wrapper in self._live_wrappers():
            if (inside := inside_of(wrapper)) is not None:
                rebuild_buckets(inside)

    def _step_done(self) -> None:
        self.runner.local_step_done()
        self._agreed.stepped()
        for call in self.after_step:
            call()


class PluggedIn(Attached):
    """Rounds inside a trainer or a script that knows nothing of them.

    Whoever makes them shows the agreed model to evaluations, and saves their state.
    """

    _warns_of_scores = _in_users_loop = False

    def __init__(
        self, given: Given, optimizer: torch.optim.Optimizer, *, way: Way = "call", **settings: Any
    ) -> None:
        self._way = way
        super().__init__(given, optimizer, **settings)


def innermost(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Returns the optimizer inside wrappers such as Accelerate's and Lookahead.

    Their steps run no hooks, and Accelerate's leaves some steps out.
    """
    if isinstance(optimizer, LocalSGD) or not isinstance(optimizer, torch.optim.Optimizer):
        return optimizer
    inside = getattr(optimizer, "optimizer", None)
    if not isinstance(inside, torch.optim.Optimizer) and not hasattr(
        type(optimizer).step, "hooked"
    ):
        held = (
            each for each in vars(optimizer).values() if isinstance(each, torch.optim.Optimizer)
        )
        inside = next((e for e in held if e.param_groups is optimizer.param_groups), None)
    return innermost(inside) if isinstance(inside, torch.optim.Optimizer) else optimizer


def _wrapped_later(rounds: ref[Attached], holder: nn.Module, name: str, module: Any) -> None:
    """Finds a DDP wrapper that is made after `attach`, while it takes its module."""
    if not isinstance(holder, Wrapper) or name != "module" or (found := rounds()) is None:
        return
    if wraps(holder, module, params_of(found.inner), found.runner.group.global_ranks):
        # torch calls this just before it sets the attribute.
        vars(holder)["module"] = module
        try:
            found._take_place_of(holder)
        finally:
            del vars(holder)["module"]
        found.stats.count_program(sum(p.nbytes for p in module.parameters()))


def _name_unwrapped(rounds: Attached, wrappers: Sequence[Wrapper]) -> None:
    """Warns of tensors that the rounds share, although DDP would leave each rank its own."""
    wrapped = {
        id(p)
        for each in wrappers
        for name, p in each.module.named_parameters()
        if name not in each.parameters_to_ignore
    }
    if outside := [name for name, p in rounds.worker.named if id(p) not in wrapped]:
        warn(
            f"DDP leaves {unwrapped_name(outside[0])!r} to each rank, but attach() shares all that "
            "it is given, starting from rank 0's. If each rank is to have its own, use "
            "thinwire.DistributedDataParallel in place of DDP and attach()"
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
        follow: there, whether the prepared schedulers skip the steps that the run has taken without
            this worker. End your loop by `position`.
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
    own: dict[str, Any] = {"reorder": reorder, "follow": follow, ARGUMENT: ranks_per_worker}
    return Attached(model_or_params, optimizer, **own, **settings)
