"""Follows a script that runs on one machine of a run, and gives each of its optimizers rounds.

An optimizer gets them at its first step: before it, the model may be on the meta device.
"""

from __future__ import annotations

import atexit
import functools
import os
import sys
from collections.abc import Callable
from threading import current_thread, main_thread
from typing import Any, NoReturn
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire.base.command import ON_ROUNDS
from thinwire.base.ending import has_failed
from thinwire.base.heap import Wrapper
from thinwire.base.log import LOG, warn
from thinwire.ddp.ending import AT_DESTROY, AT_EXIT, all_can_finish
from thinwire.ddp.lost import shorten_losses
from thinwire.ddp.script import before_scaler_step
from thinwire.errors import ConfigError, ThinwireError
from thinwire.internals.python import when_main_thread_ends
from thinwire.internals.torch import before_destroy, never_compiled, unseen_by_autograd
from thinwire.machines.model import is_container, models_of
from thinwire.machines.place import Machine, own_ranks, sizes_of_machines
from thinwire.machines.rounds import Joined
from thinwire.optimizer import only_makes_state, rounds_of
from thinwire.replica.held import params_of
from thinwire.replica.parameters import Part
from thinwire.replica.site import is_sharded
from thinwire.trainers.attach import innermost
from thinwire.trainers.evaluation import Evaluation

PATIENCE = 1024
"""Backward passes after which a script without a step is told; some accumulate hundreds."""
NO_STEP = (
    "no torch.optim optimizer has stepped a module's parameters, so this machine trains alone. "
    "Step them with a subclass of torch.optim.Optimizer that holds the parameters, not copies"
)


class Script:
    """The rounds of this process.

    Attributes:
        rounds: those that run now.
        evaluation: shows the agreed model while the script evaluates.
        ignores_steps: whether a library now steps optimizers only to make their state.
        is_ending: whether the script has reached its end, perhaps on this rank alone.
    """

    def __init__(self) -> None:
        self.rounds: list[Joined] = []
        self.evaluation = Evaluation()
        self.ignores_steps = self.is_ending = False
        self._made = self._passes = 0
        self._gave_up = False
        self._process = os.getpid()
        self._unrelated: WeakSet[torch.optim.Optimizer] = WeakSet()
        self._replaced: WeakSet[torch.optim.Optimizer] = WeakSet()
        meet = never_compiled(self._meet)
        register_optimizer_step_pre_hook(lambda optimizer, *_: meet(optimizer))
        before_scaler_step(meet)
        before_destroy(functools.partial(self.end, AT_DESTROY))
        atexit.register(self.end, AT_EXIT)
        shorten_losses()
        self._watch_exit()
        ON_ROUNDS.append(_refuse_others)

    def _watch_exit(self) -> None:
        """Notes an exit with an error code, which functions of `atexit` cannot see."""
        usual = sys.exit

        @functools.wraps(usual)
        def noted(code: Any = None, /) -> NoReturn:
            self._gave_up = bool(code)
            usual(code)

        sys.exit = noted

    def backward_begins(self, passes: int) -> None:
        """Warns of a script that computes gradients, and never steps."""
        self._passes = passes
        if passes == PATIENCE and not self._made:
            LOG.warning(NO_STEP)

    def _meet(self, optimizer: torch.optim.Optimizer) -> None:
        optimizer = innermost(optimizer)
        if rounds_of(optimizer) or optimizer in self._unrelated or only_makes_state(optimizer):
            return
        if self.ignores_steps or (self.rounds and os.getpid() != self._process):
            return
        if is_container(optimizer):
            self._unrelated.add(optimizer)  # Those inside get the rounds, when it steps them.
            return
        self._process, params = os.getpid(), params_of(optimizer)
        held = set(map(id, params))
        older = [r for r in self.rounds if any(id(p) in held for _, p in r.worker.named)]
        # One optimizer may step another, as ZeroRedundancyOptimizer does.
        models = [] if any(old.is_stepping for old in older) else models_of(optimizer)
        if not (models or self._made):
            raise ConfigError(NO_STEP)
        known = older or any(m in old.models for old in self.rounds for m in models)
        shared = (
            known or any(isinstance(m, Wrapper) for m in models) or any(map(is_sharded, params))
        )
        # A further model that the ranks do not share, such as a probe, may train on one alone.
        if not models or (self._made and own_ranks()[1] > 1 and not shared):
            if models:
                warn(
                    f"the ranks do not share the {type(models[0]).__name__} that "
                    f"{type(optimizer).__name__} steps, so each machine trains its own. To share "
                    "it, wrap it in DistributedDataParallel"
                )
            self._unrelated.add(optimizer)
            return
        for old in older:
            if optimizer in self._replaced:
                raise ConfigError(
                    f"{type(optimizer).__name__} and {type(old.inner).__name__} take turns on the "
                    "same parameters, and the rounds of each would undo the other's. Give each "
                    "parameter to one optimizer"
                )
            self._replaced.add(old.inner)
            self.release(old, finish=True)
        self.attach(models, optimizer)

    def attach(
        self,
        models: list[Any],
        optimizer: torch.optim.Optimizer,
        kind: Callable[..., Joined] = Joined,
    ) -> Joined:
        """Joins the other machines with what an optimizer trains of these models."""
        self.evaluation.put_back()
        # It waits for all, or a machine that is quick to start would train alone.
        machine, (rank, size) = Machine(self._made), own_ranks()
        if (counted := sizes_of_machines()[machine.rank]) != size and rank == 0:
            LOG.warning(
                "%s has %d ranks, but the data was divided for %d. Its epochs may have another "
                "length than the others': start a new run to mend that",
                machine.name, size, counted,
            )  # fmt: skip
        ignored = {
            id(t)
            for each in models
            if isinstance(each, Wrapper)
            for name, t in (*each.module.named_parameters(), *each.module.named_buffers())
            if name in each.parameters_to_ignore
        }
        first = not any(m in old.models for old in self.rounds for m in models)
        part = Part(models, ignored, optimizer, first)
        # Joining rewrites the weights, and a second-order optimizer still needs their graph.
        tensors = [t for t in (*part.parameters(), *part.buffers()) if not t.is_inference()]
        with unseen_by_autograd(tensors):
            self.rounds.append(kind(part, optimizer, self.evaluation, machine))
        self._made += 1
        if self._made == 1 and current_thread() is main_thread():
            when_main_thread_ends(functools.partial(self.end, AT_EXIT))
        return self.rounds[-1]

    def release(self, rounds: Joined, finish: bool) -> None:
        """Ends an optimizer's rounds: with a last one, or with the model of the one before."""
        self.rounds.remove(rounds)
        try:
            rounds.finish() if finish else rounds.keep_saved_model()
            rounds.leave()
        finally:
            rounds.detach()

    def end(self, patience: float) -> None:
        """Ends all rounds, with a last one if this machine's ranks come within so many seconds."""
        if os.getpid() != self._process or has_failed() or self._gave_up:
            return  # To leave would tell the others that the script has finished.
        if patience == AT_EXIT and 0 < self._passes < PATIENCE and not self._made:
            LOG.warning(NO_STEP)
        self.is_ending = True
        while self.rounds:
            rounds, name = self.rounds[0], f"machine/{self._made}/{len(self.rounds)}"
            try:
                self.evaluation.put_back()
                if rounds.worker.site.size > 1:
                    finish = all_can_finish([rounds], dist.group.WORLD, name, patience, None)
                else:
                    finish = not rounds.is_settled
                self.release(rounds, finish)
            except (ThinwireError, RuntimeError) as error:
                # The script has done its work, and alone it would end well.
                LOG.warning("the last round did not run: %s", error)
                self.rounds = [each for each in self.rounds if each is not rounds]
        self.is_ending = False


@functools.cache
def script() -> Script:
    """Returns this process's `Script`; the first call installs its hooks."""
    return Script()


def _refuse_others(rounds: object) -> None:
    if not isinstance(rounds, Joined):
        raise ConfigError(
            "this script runs rounds of thinwire itself, so --join and --listen cannot add theirs. "
            "Use the script without thinwire, or give it group=tw.Bucket(...)"
        )
