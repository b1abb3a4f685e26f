"""Decides which calls of a script's models are split, and keeps those of the current step."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from threading import current_thread, main_thread
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from thinwire.base.private_apis.module_calls import AroundCall, Call
from thinwire.base.private_apis.torch import in_backward, is_capturing, is_forced_eager
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.script.join_mode.split.at_model.call import Shares, SplitCall, is_split_output
from thinwire.script.join_mode.split.at_model.check import Kind
from thinwire.script.join_mode.split.at_model.checks import CallChecks
from thinwire.script.join_mode.split.at_model.peers import CallPeers
from thinwire.script.join_mode.split.at_model.rows import Arguments
from thinwire.script.join_mode.split.loss_check.checks import LossChecks
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.step import Step
from thinwire.script.join_mode.split.ways import Split
from thinwire.script.join_mode.split.whole_steps import WholeSteps
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.generators import checksums_on

MIN_SHARE_OF_MODEL = 0.25
"""If a model cannot be split, its submodules with this share of its parameters are tried."""
MAX_CALLS = 1024
"""The number of calls that are kept, since a script may train without an exchange for long."""
LOSS_TOLERANCE = 0.02
MAX_OTHER_LOSSES = 3
"""After this many steps in a row in which equal outputs gave other losses, one machine trains."""
OTHER_LOSSES = (
    "the machines compute different losses from the same outputs. The script must keep something "
    "from earlier steps, which a machine that has joined late lacks. Start all machines together"
)


@dataclass
class _Calls:
    """The calls since the last exchange.

    Args:
        plan: the plan that divides all of them.
        is_whole: whether every call stays whole, as in a first step.
        split: the calls that were split.
    """

    plan: Plan
    is_whole: bool
    split: list[SplitCall] = field(default_factory=list)

    @property
    def have_same_inputs(self) -> bool:
        """Whether some call was split, and the other machines have had the same batch."""
        return bool(self.split) and all(call.has_same_inputs for call in self.split)


class ModelSplit(Split):
    """Splits the calls of one process's models, once `need` has said why the loader's split fails.

    It watches the models from the creation of their optimizer. In the first step all calls stay
    whole, and each kind of call is checked. `stop` is then called, unless the steps are split at
    the model.

    Args:
        step_sampler: has the run's plans.
        activity: tells whether the script is training.
        other_parts: exchanges notes with the other machines.
        whole_steps: decides which steps stay whole, so that they can be timed.
        loss_checks: need not record the calls that are checked here.
        is_trial: whether `thinwire plan` times this machine's rows.

    Attributes:
        why_needed: why the script must see whole batches; "" if it need not.
        checks: knows which calls can be split.
    """

    def __init__(
        self,
        step_sampler: StepSampler,
        activity: Activity,
        other_parts: OtherParts,
        whole_steps: WholeSteps,
        loss_checks: LossChecks,
        is_trial: bool,
    ) -> None:
        self.why_needed = ""
        self.checks = CallChecks()
        self._step_sampler = step_sampler
        self._activity = activity
        self._whole_steps = whole_steps
        self._loss_checks = loss_checks
        self._peers = CallPeers(step_sampler, other_parts, is_trial)
        self._watchers: WeakKeyDictionary[nn.Module, AroundCall] = WeakKeyDictionary()
        self._count_steps: Callable[[], int] = int
        self._checks_calls = True
        self._calls: _Calls | None = None
        # It outlasts its exchange, since a second optimizer may use the same calls.
        self._part: StepPart | None = None
        self._other_losses = 0

    # The choice.

    def watch(self, models: Iterable[nn.Module], count_steps: Callable[[], int]) -> None:
        """Watches the models of a new optimizer. `count_steps` returns the script's steps."""
        self._count_steps = count_steps
        for model in models:
            least = MIN_SHARE_OF_MODEL * _count_parameters(model)
            pending = [model]
            while pending:
                module = pending.pop()
                if module not in self._watchers:
                    self._watchers[module] = AroundCall(module, self._around)
                self._watchers[module].start()
                blocks = (child for child in module.children() if any(child.children()))
                pending += (block for block in blocks if _count_parameters(block) >= least)

    def watch_compiled(self, module: nn.Module, compiled: nn.Module) -> None:
        """Watches the result of `torch.compile`, whose calls do not reach the module's watcher."""
        if module in self._watchers:
            self.watch([compiled], self._count_steps)

    def sweep_begins(self, cut: Cut) -> None:
        """Checks the following calls if the loader's samples could be divided."""
        self._checks_calls = cut.unit == "sample"
        if cut.unit == "micro-batch":  # An earlier training's reason would divide them twice.
            self.why_needed = ""

    def need(self, reason: str) -> None:
        """Splits at the model from now on. The first reason given is kept."""
        self.why_needed = self.why_needed or reason
        self._loss_checks.stop()
        self.resume()

    def resume(self) -> None:
        """Watches the models' calls again, after `stop`."""
        for watcher in self._watchers.values():
            watcher.start()

    def stop(self) -> None:
        """Leaves all calls whole, and stops watching them until they are needed again."""
        self.why_needed = ""
        for watcher in self._watchers.values():
            watcher.stop()

    # A call.

    def _around(self, module: nn.Module, call: Call, args: Any, kwargs: Any) -> Any:
        is_wanted = self.why_needed or self._checks_calls
        if self._peers.depth or not is_wanted or not self._is_training():
            return call(*args, **kwargs)
        if self._loss_checks.passes_left and not self.why_needed:
            return self._whole_call(module, call, args, kwargs)
        arguments = Arguments(args, kwargs)
        with self._peers.inside_call():
            if (layout := self.checks.layout_of(module, call, arguments)) is not None:
                shares = self._shares_of(arguments) if self.why_needed else None
                if shares is None or self._calls is None:
                    return call(*args, **kwargs)
                generators = checksums_on(next(module.parameters()).device)
                split = SplitCall(module, call, arguments, layout, shares, self._peers, generators)
                self._calls.split = [*self._calls.split[-MAX_CALLS:], split]
                return split.run()
        return call(*args, **kwargs)  # Its submodules may still be split.

    def _whole_call(self, module: nn.Module, call: Call, args: Any, kwargs: Any) -> Any:
        """Checks and makes a call whose loss is being recorded."""
        self._loss_checks.record()
        tape = self._loss_checks.tape
        watch = self._loss_checks.optional_terms.watch

        def run(*args: Any, **kwargs: Any) -> Any:
            # The compiler would trace the watch, too.
            with nullcontext() if is_forced_eager() else watch.paused():
                return call(*args, **kwargs)

        with self._peers.inside_call(), tape.paused():
            arguments = Arguments(args, kwargs)
            layout = self.checks.layout_of(module, run, arguments)
            if layout is not None:
                tape.add_arguments(arguments.leaves)
                outputs = run(*args, **kwargs)
                tape.add_outputs(outputs, [kind is Kind.SAME for kind in layout.kinds])
                return outputs
        return call(*args, **kwargs)

    def _is_training(self) -> bool:
        is_plain = current_thread() is main_thread() and not (in_backward() or is_capturing())
        return is_plain and torch.is_grad_enabled() and not self._activity.is_evaluating

    def _shares_of(self, arguments: Arguments) -> Shares | None:
        """Returns each machine's rows of a call; None if this machine computes all of them."""
        sampler = self._step_sampler
        cut = self.checks.cut
        if cut is None or not sampler.plans or self._activity.has_new_optimizer:
            return None
        calls = self._calls = self._calls or self._begin_step(cut)
        plan = calls.plan
        machine = sampler.machine
        active = plan.active_machines
        if calls.is_whole or active == [machine] or arguments.rows < cut.least * len(active):
            return None
        rows = {m: tuple(cut.taken(plan.shares, m, arguments.rows)) for m in active}
        own_rows = rows.get(machine) or tuple(range(cut.least))
        fraction = _fraction_of(machine, plan, cut)
        name = f"{torch.initial_seed()} {self._count_steps()} {len(calls.split)}"
        shares = Shares(machine, rows, own_rows, fraction, zlib.crc32(name.encode()))
        # The gradient for any other input would be only that of this machine's rows.
        for leaf in filter(torch.is_tensor, arguments.leaves):
            if leaf.requires_grad and not is_split_output(leaf, shares):
                return None
        self._part = StepPart(fraction, round(fraction * cut.items), plan)
        return shares

    def _begin_step(self, cut: Cut) -> _Calls:
        sampler = self._step_sampler
        plan = sampler.newest_plan(cut)
        if sampler.machine not in plan.active_machines:
            self._whole_steps.end()
        self._part = StepPart(1.0, cut.items, plan)
        return _Calls(plan, self._whole_steps.takes_whole_step())

    # The `Split` interface.

    def parts_of(self, step: Step) -> Sequence[StepPart]:
        cut = self.checks.cut
        return [self._part or StepPart(1.0, cut.items if cut else 1)]

    def complete_mean(self, counted: Sequence[int], params: Sequence[Tensor], scale: float) -> bool:
        calls = self._calls
        cut = self.checks.cut
        if calls is None or cut is None:
            return False
        active = {*calls.plan.active_machines}
        if active <= {*counted} or active.isdisjoint(counted):
            return False
        present = math.fsum(_fraction_of(m, calls.plan, cut) for m in active & {*counted})
        # The mean has each counted machine's sum over its rows, divided by `present`.
        factors = dict.fromkeys(calls.plan.active_machines, 1 / scale)
        factors |= dict.fromkeys(counted, (1 - 1 / present) / scale)
        for call in calls.split if calls.have_same_inputs else ():
            call.add_gradients(factors, params)
        return True

    def why_unequal(self, losses: Sequence[float]) -> str:
        if self._calls is None or not self._calls.have_same_inputs:
            return ""
        differ = bool(losses) and max(losses) - min(losses) > LOSS_TOLERANCE * max(map(abs, losses))
        self._other_losses = self._other_losses + 1 if differ else 0
        return OTHER_LOSSES if self._other_losses >= MAX_OTHER_LOSSES else ""

    def exchange_ends(self) -> None:
        """Drops the calls of the step."""
        for call in self._calls.split if self._calls else ():
            call.forget_gradients()
        self._calls = None


def _fraction_of(machine: int, plan: Plan, cut: Cut) -> float:
    """Returns a machine's fraction of a full batch, which is its weight in every step."""
    return len(cut.taken(plan.shares, machine, cut.items)) / cut.items


def _count_parameters(module: nn.Module) -> int:
    return sum(p.numel() for p in module.parameters() if not nn.parameter.is_lazy(p))
