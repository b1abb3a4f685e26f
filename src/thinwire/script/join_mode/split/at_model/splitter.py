"""Decides which calls of a script's models are split, and keeps those of the current step."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from threading import current_thread, main_thread
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.platforms import linux
from thinwire.base.private_apis.module_calls import AroundCall, Call
from thinwire.base.private_apis.torch import has_compiled, in_backward, is_capturing
from thinwire.base.warning import warn_once
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.script.join_mode.split.at_model.call import SplitCall, origin_of
from thinwire.script.join_mode.split.at_model.check import Kind, Layout
from thinwire.script.join_mode.split.at_model.checks import CallChecks
from thinwire.script.join_mode.split.at_model.costs import CostWatch
from thinwire.script.join_mode.split.at_model.extensions import watch_extensions
from thinwire.script.join_mode.split.at_model.notes import Notes
from thinwire.script.join_mode.split.at_model.outputs import Shares
from thinwire.script.join_mode.split.at_model.peers import CallPeers
from thinwire.script.join_mode.split.at_model.rows import Arguments
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.step import Step
from thinwire.script.join_mode.split.ways import Split
from thinwire.script.join_mode.split.whole_steps import WholeSteps
from thinwire.script.join_mode.watch.activity import Activity

MIN_SHARE_OF_MODEL = 0.25
"""If a model cannot be split, its submodules with this share of its parameters are tried."""
MAX_CALLS = 1024
"""The number of calls that are kept, since a script may train without an exchange for long."""
MAX_KEPT_BYTES = 256 << 20
"""The memory for a step's earlier passes. Beyond it, a machine's death costs its rows of them."""
HEAP_GROWTH = 32 << 20
LOSS_TOLERANCE = 0.02
MAX_OTHER_LOSSES = 3
"""After this many steps in a row in which equal outputs gave other losses, one machine trains."""
OTHER_LOSSES = (
    "the machines compute different losses from the same outputs. The script must keep something "
    "from earlier steps, which a machine that has joined late lacks. Start all machines together"
)
READS_GRADIENT = (
    "the script computes with a gradient of its weights from torch.autograd.grad, of which each "
    "machine would have only a part"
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


class ModelSplit(Split):
    """Splits the calls of one process's models, while `SplitChoice` has chosen this way.

    It watches the models from the creation of their optimizer. In the first step all calls stay
    whole, and each kind of call is checked.

    Args:
        step_sampler: has the run's plans.
        activity: tells whether the script is training.
        other_parts: exchanges notes with the other machines.
        whole_steps: decides which steps stay whole, so that they can be timed.
        is_trial: whether `thinwire plan` times this machine's rows.

    Attributes:
        checks: knows which calls can be split.
        costs: measures what keeps this way from gaining.
    """

    def __init__(
        self,
        step_sampler: StepSampler,
        activity: Activity,
        other_parts: OtherParts,
        whole_steps: WholeSteps,
        is_trial: bool,
    ) -> None:
        self._is_chosen = False
        self.checks = CallChecks()
        self._step_sampler = step_sampler
        self._activity = activity
        self._whole_steps = whole_steps
        self._peers = CallPeers(step_sampler, other_parts, is_trial)
        self._notes = Notes(self._peers)
        self.costs = CostWatch()
        self._watches_extensions = False
        self._watchers: WeakKeyDictionary[nn.Module, AroundCall] = WeakKeyDictionary()
        self._count_steps: Callable[[], int] = int
        self._calls: _Calls | None = None
        # It outlasts its exchange, since a second optimizer may use the same calls.
        self._part: StepPart | None = None
        self._other_losses = 0
        # The modules whose loss has had a new term, so that their submodules are split instead.
        # All machines must agree on them, so a new plan, which may have a newcomer, clears them.
        self._irregular: WeakSet[nn.Module] = WeakSet()
        self._end_of_heap = linux.end_of_heap()
        self._copied_bytes = 0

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

    def set_chosen(self, is_chosen: bool) -> None:
        """Begins or ceases to check and split calls."""
        if is_chosen and not self._is_chosen:
            for watcher in self._watchers.values():
                watcher.start()
        self._is_chosen = is_chosen

    def stop(self) -> None:
        """Stops watching the calls until this way is chosen again, which saves their time."""
        for watcher in self._watchers.values():
            watcher.stop()

    # A call.

    def _around(self, module: nn.Module, call: Call, args: Any, kwargs: Any) -> Any:
        if self._peers.depth or not self._is_chosen or not self._is_training():
            return call(*args, **kwargs)
        arguments = Arguments(args, kwargs)
        with self._peers.inside_call():
            if (layout := self.checks.layout_of(module, call, arguments)) is not None:
                if (shares := self._shares_of(arguments)) is None:
                    return call(*args, **kwargs)
                if module not in self._irregular:
                    self._copied_bytes += sum(each.nbytes for each in arguments.cut_tensors)
                    peers = self._peers
                    split = SplitCall(module, call, arguments, layout, shares, peers, self._notes)
                    return self._run(split, module, layout)
        return call(*args, **kwargs)  # Its submodules may still be split.

    def _run(self, call: SplitCall, module: nn.Module, layout: Layout) -> Any:
        assert self._calls is not None
        if not self._watches_extensions:
            self._watches_extensions = True
            watch_extensions(self._extension_is_called)
        if Kind.MEAN in layout.kinds and has_compiled():
            self.costs.compiled_call_runs_eagerly()
        self._calls.split = [*self._calls.split[-MAX_CALLS:], call]
        outputs = call.run()
        if call.has_new_term and not self._notes.traffic.has_other_batch:
            self._irregular.add(module)
        return outputs

    def _extension_is_called(self) -> None:
        if not self._peers.depth:
            for tensor in self._notes.tensors():
                tensor.expose_memory()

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
        self._set_part(_fraction_of(machine, plan, cut), cut, plan)
        place = zlib.crc32(f"{self._count_steps()} {len(calls.split)}".encode())
        shares = Shares(machine, rows, arguments.rows, own_rows, place, self._notes.steps)
        # The gradient for any other input would be only that of this machine's rows.
        if any(t.requires_grad and not origin_of(t, shares) for t in arguments.tensors):
            return None
        return shares

    def _set_part(self, fraction: float, cut: Cut, plan: Plan) -> None:
        self._part = StepPart(fraction, round(fraction * cut.items), plan)
        # Whole steps count equally.
        self._peers.fraction = fraction if fraction < 1 else 1 / max(1, len(plan.active_machines))

    def _begin_step(self, cut: Cut) -> _Calls:
        sampler = self._step_sampler
        plan = sampler.newest_plan(cut)
        if sampler.machine not in plan.active_machines:
            self._whole_steps.end()
        if self._part is not None and self._part.plan != plan:
            self._irregular.clear()
        self._set_part(1.0, cut, plan)
        return _Calls(plan, self._whole_steps.takes_whole_step())

    # A backward pass.

    def pass_begins(self) -> None:
        """Sends the values that the other machines will need after this pass."""
        calls = self._calls.split if self._calls else []
        if sum(call.kept_bytes for call in calls) > MAX_KEPT_BYTES:
            for call in calls:
                call.forget_gradients()
        self._notes.pass_begins()

    def gradient_is_read(self) -> None:
        """Runs when the script gets a gradient of its weights, which no exchange has completed."""
        if self._is_chosen and not (self._peers.depth or in_backward()):
            self.checks.refuse_all(READS_GRADIENT)
            if self._calls is not None and self._calls.split:
                warn_once("inexact-split", f"one step was inexact, since {READS_GRADIENT}")

    def pass_ends(self) -> None:
        """Receives theirs."""
        self._notes.pass_ends()

    # The `Split` interface.

    @property
    def _have_same_inputs(self) -> bool:
        """Whether some call was split, and the other machines have had the same batch."""
        has_split = self._calls is not None and bool(self._calls.split)
        return has_split and not self._notes.traffic.has_other_batch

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
        for call in calls.split if self._have_same_inputs else ():
            call.add_gradients(factors, params)
        return True

    def why_unequal(self, losses: Sequence[float]) -> str:
        if self.checks.refuses_all:
            return self.checks.refusal
        if not self._have_same_inputs:
            return ""
        differ = bool(losses) and max(losses) - min(losses) > LOSS_TOLERANCE * max(map(abs, losses))
        self._other_losses = self._other_losses + 1 if differ else 0
        return OTHER_LOSSES if self._other_losses >= MAX_OTHER_LOSSES else ""

    def exchange_ends(self) -> str:
        """Drops the calls of the step. Returns why this way gains little, once; otherwise ""."""
        calls = self._calls.split if self._calls else []
        for call in calls:
            call.forget_gradients()
        self._calls = None
        self._trim_heap()
        traffic = self._notes.step_ends()
        if traffic.has_other_calls:
            self._irregular.clear()
        return self.costs.step_ends(traffic, was_split=bool(calls))

    def _trim_heap(self) -> None:
        """Returns the memory that the copies of the batches' rows may have left unused.

        If a script keeps each loss, its nodes settle in the freed copy, and the next copy needs new
        memory. After a trim, the next step faults in all its pages again. So a heap that has grown
        for another reason, such as a model's large outputs, is left alone.
        """
        if self._copied_bytes < HEAP_GROWTH:
            return
        self._copied_bytes = 0
        if (end := linux.end_of_heap()) > self._end_of_heap + HEAP_GROWTH:
            self._end_of_heap = end
            host.trim()


def _fraction_of(machine: int, plan: Plan, cut: Cut) -> float:
    """Returns a machine's fraction of a full batch, which is its weight in every step."""
    return len(cut.taken(plan.shares, machine, cut.items)) / cut.items


def _count_parameters(module: nn.Module) -> int:
    return sum(p.numel() for p in module.parameters() if not nn.parameter.is_lazy(p))
