"""Decides which calls of a script's models are split, and keeps those of the current step."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import current_thread, main_thread
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from thinwire.base.host import Bytes
from thinwire.base.private_apis.module_calls import AroundCall, Call
from thinwire.base.private_apis.torch import in_backward, is_capturing, is_transformed
from thinwire.base.system import REAL
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.script.join_mode.split.at_model.call import Shares, SplitCall, is_split_output
from thinwire.script.join_mode.split.at_model.check import (
    Layout,
    NotAdditive,
    NotSeparable,
    check_call,
)
from thinwire.script.join_mode.split.at_model.rows import Arguments
from thinwire.script.join_mode.split.cuts import Recipe, choose_cut
from thinwire.script.join_mode.split.modules import BATCH_NORMS
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.script_frames import frames_outside, is_inside
from thinwire.script.join_mode.split.whole_steps import WholeSteps
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.generators import (
    checksum_of_states,
    load_states,
    saved_states,
)

MIN_SHARE_OF_MODEL = 0.25
"""If a model cannot be split, its submodules with this share of its parameters are tried."""
MAX_CHECKS = 16
"""The number of kinds of call that are checked for each module. Any further one stays whole."""
MAX_CALLS = 1024
"""The number of calls that are kept, since a script may train without an exchange for long."""
LOSS_TOLERANCE = 0.02
MAX_OTHER_LOSSES = 3
"""After this many steps in a row in which equal outputs gave other losses, one machine trains."""
OTHER_LOSSES = (
    "the machines compute different losses from the same outputs. The script must keep something "
    "from earlier steps, which a machine that has joined late lacks. Start all machines together"
)


class Refusal(NamedTuple):
    """Why a call is not split, and whether that is because it couples the rows of a batch."""

    reason: str
    couples_rows: bool


@dataclass
class _Step:
    """The calls since the last exchange.

    Args:
        plan: the plan that divides all of them.
        is_whole: whether every call stays whole, as in a first step.
        calls: the calls that were split.
        part: this machine's part of the step.
    """

    plan: Plan
    is_whole: bool
    calls: list[SplitCall] = field(default_factory=list)
    part: StepPart = field(default_factory=StepPart)


class ModelSplitter:
    """Splits the calls of one process's models, once `need` has said why the loader's split fails.

    It watches the models from the creation of their optimizer. In the first step all calls stay
    whole, and each kind of call is checked. `first_step_ends` then stops the watching, unless the
    steps are split at the model. The session calls `exchange_ends` after each exchange.

    Args:
        step_sampler: has the run's plans.
        activity: tells whether the script is training.
        other_parts: exchanges notes with the other machines.
        whole_steps: decides which steps stay whole, so that they can be timed.

    Attributes:
        why_needed: why the script must see whole batches; "" if it need not.
        cut: how the first call that can be split is divided; None if there is none.
        refusal: why the first call that cannot be split is whole; None if there is none.
        checks_calls: whether calls are checked even if no reason for `why_needed` is known.
    """

    def __init__(
        self,
        step_sampler: StepSampler,
        activity: Activity,
        other_parts: OtherParts,
        whole_steps: WholeSteps,
    ) -> None:
        self.why_needed = ""
        self.cut: Cut | None = None
        self.refusal: Refusal | None = None
        self.checks_calls = True
        self._step_sampler = step_sampler
        self._activity = activity
        self._other_parts = other_parts
        self._whole_steps = whole_steps
        self._watchers: WeakKeyDictionary[nn.Module, AroundCall] = WeakKeyDictionary()
        self._layouts: WeakKeyDictionary[nn.Module, dict[Hashable, Layout | None]] = (
            WeakKeyDictionary()
        )
        self._count_steps: Callable[[], int] = int
        self._step: _Step | None = None
        self._last_step: _Step | None = None
        self._depth = 0
        self._other_losses = 0
        self._check_seconds = 0.0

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

    def on_compiled(self, module: nn.Module, compiled: nn.Module) -> None:
        """Watches the result of `torch.compile`, whose calls do not reach the module's watcher."""
        if module in self._watchers:
            self.watch([compiled], self._count_steps)

    def need(self, reason: str) -> None:
        """Splits at the model from now on. The first reason given is kept."""
        self.why_needed = self.why_needed or reason
        for watcher in self._watchers.values():
            watcher.start()

    def first_step_ends(self, is_possible: bool) -> None:
        """Stops watching, unless the split at the model is needed, and the run can have it."""
        if not is_possible:
            self.why_needed = ""
        if not self.why_needed:
            for watcher in self._watchers.values():
                watcher.stop()

    def take_check_seconds(self) -> float:
        """Returns the time that checks have taken since the last call."""
        seconds = self._check_seconds
        self._check_seconds = 0.0
        return seconds

    # A call.

    def _around(self, module: nn.Module, call: Call, args: Any, kwargs: Any) -> Any:
        if self._depth or not (self.why_needed or self.checks_calls) or not self._is_training():
            return call(*args, **kwargs)
        arguments = Arguments(args, kwargs)
        if (layout := self._layout_of(module, call, arguments)) is None:
            return call(*args, **kwargs)  # Its submodules may still be split.
        shares = self._shares_of(arguments) if self.why_needed else None
        with self.inside_call():
            if shares is None:
                return call(*args, **kwargs)
            assert self._step is not None
            split = SplitCall(module, call, arguments, layout, shares, self, checksum_of_states())
            self._step.calls = [*self._step.calls[-MAX_CALLS:], split]
            return split.run()

    def _is_training(self) -> bool:
        is_plain = current_thread() is main_thread() and not (in_backward() or is_capturing())
        return is_plain and torch.is_grad_enabled() and not self._activity.is_evaluating

    def _layout_of(self, module: nn.Module, call: Call, arguments: Arguments) -> Layout | None:
        """Returns how a call is split, and checks it if it is the first of its kind."""
        layouts = self._layouts.setdefault(module, {})
        signature = arguments.signature
        if signature in layouts or len(layouts) >= MAX_CHECKS:
            return layouts.get(signature)
        params = [*module.parameters()]
        tensors = filter(torch.is_tensor, (*params, *arguments.leaves))
        if any(map(nn.parameter.is_lazy, params)) or any(map(is_transformed, tensors)):
            return None
        if not any(p.requires_grad for p in params):
            return None
        has_batch_norm = any(isinstance(m, BATCH_NORMS) and m.training for m in module.modules())
        cut = choose_cut(Recipe(arguments.rows, has_batch_norm=has_batch_norm), machines=2)
        layouts[signature] = None
        start_time = REAL.monotonic()
        try:
            if cut.reason and arguments.rows > 1:
                del layouts[signature]  # A later batch may be larger.
                raise NotSeparable(f"gets too few rows: {cut.reason.partition(', and')[0]}")
            if is_inside("torch.utils.checkpoint"):
                raise NotSeparable("runs inside a checkpoint")
            with self.inside_call():
                layouts[signature] = check_call(module, call, arguments)
        except NotAdditive as error:
            caller = next(frames_outside(()))
            place = f"line {caller.f_lineno} of {caller.f_code.co_filename}"
            reason = f"the {type(module).__name__} that {place} calls {error}"
            self.refusal = self.refusal or Refusal(reason, not isinstance(error, NotSeparable))
            return None
        finally:
            self._check_seconds += REAL.monotonic() - start_time
        if not any(torch.is_tensor(leaf) and leaf.requires_grad for leaf in arguments.leaves):
            self.cut = self.cut or cut
        return layouts[signature]

    def _shares_of(self, arguments: Arguments) -> Shares | None:
        """Returns each machine's rows of a call; None if this machine computes all of them."""
        sampler = self._step_sampler
        cut = self.cut
        if cut is None or not sampler.plans or self._activity.has_new_optimizer:
            return None
        if self._step is None:
            self._step = self._new_step(cut)
        step = self._step
        plan = step.plan
        machine = sampler.machine
        active = plan.active_machines
        if step.is_whole or active == [machine] or arguments.rows < cut.least * len(active):
            return None
        rows = {m: tuple(cut.taken(plan.shares, m, arguments.rows)) for m in active}
        own_rows = rows.get(machine) or tuple(range(cut.least))
        fraction = _fraction_of(machine, plan, cut)
        seed = zlib.crc32(
            f"{torch.initial_seed()} {self._count_steps()} {len(step.calls)}".encode()
        )
        shares = Shares(machine, rows, own_rows, fraction, seed)
        # The gradient for any other input would be only that of this machine's rows.
        for leaf in filter(torch.is_tensor, arguments.leaves):
            if leaf.requires_grad and not is_split_output(leaf, shares):
                return None
        step.part = StepPart(fraction, round(fraction * cut.items), plan)
        return shares

    def _new_step(self, cut: Cut) -> _Step:
        sampler = self._step_sampler
        plan = sampler.newest_plan(cut)
        if sampler.machine not in plan.active_machines:
            self._whole_steps.end()
        is_whole = self._whole_steps.takes_whole_step()
        return _Step(plan, is_whole, part=StepPart(1.0, cut.items, plan))

    # The other machines, for a `SplitCall`.

    @property
    def is_behind(self) -> bool:
        """Whether this machine only passes through its steps."""
        return self._step_sampler.skims

    def swap(self, note: bytes) -> Mapping[int, Bytes]:
        """Sends a note, and returns those of the other machines."""
        notes = self._other_parts.swap(note) if current_thread() is main_thread() else {}
        return {m: data for m, data in notes.items() if m != self._step_sampler.machine}

    def compare_generators(self, checksums: Mapping[int, int]) -> None:
        """Gives all machines the first one's random numbers, so that they draw the same batches."""
        if len(set(checksums.values())) < 2:
            return
        first = min(checksums)
        is_first = first == self._step_sampler.machine
        states = self.swap(saved_states() if is_first else bytes(4))
        if first in states:
            load_states(states[first])

    @contextmanager
    def inside_call(self) -> Iterator[None]:
        """Keeps the calls in a block whole, since an outer call has been split or checked."""
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1

    # The exchange.

    @property
    def part(self) -> StepPart:
        """This machine's part of the current step. A second optimizer may share the last one's."""
        step = self._step or self._last_step
        return StepPart(1.0, self.cut.items if self.cut else 1) if step is None else step.part

    def add_lost_rows(self, counted: Sequence[int], params: Sequence[Tensor], scale: float) -> None:
        """Completes a mean gradient that lacks the rows of machines which have died.

        Args:
            counted: the machines whose gradients are in the mean.
            params: the weights that have the mean.
            scale: the factor by which the gradients were unscaled since the backward pass.
        """
        step = self._step
        if step is None or not step.calls or not all(call.has_same_inputs for call in step.calls):
            return
        active = {*step.plan.active_machines}
        if self.cut is None or active <= {*counted} or active.isdisjoint(counted):
            return
        present = math.fsum(_fraction_of(m, step.plan, self.cut) for m in active & {*counted})
        # The mean has each counted machine's sum over its rows, divided by `present`.
        factors = dict.fromkeys(step.plan.active_machines, 1 / scale)
        factors |= dict.fromkeys(counted, (1 - 1 / present) / scale)
        for call in step.calls:
            call.add_gradients(factors, params)

    def why_unequal(self, losses: Sequence[float]) -> str:
        """Is told each machine's loss. Returns why they cannot share steps; "" if they can."""
        step = self._step
        if step is None or not step.calls or not all(call.has_same_inputs for call in step.calls):
            return ""
        differ = bool(losses) and max(losses) - min(losses) > LOSS_TOLERANCE * max(map(abs, losses))
        self._other_losses = self._other_losses + 1 if differ else 0
        return OTHER_LOSSES if self._other_losses >= MAX_OTHER_LOSSES else ""

    def exchange_ends(self) -> None:
        """Drops the calls of the step."""
        if self._step is not None:
            for call in self._step.calls:
                call.forget_gradients()
            self._step.calls = []
            self._last_step = self._step
        self._step = None


def _fraction_of(machine: int, plan: Plan, cut: Cut) -> float:
    """Returns a machine's fraction of a full batch, which is its weight in every step."""
    return len(cut.taken(plan.shares, machine, cut.items)) / cut.items


def _count_parameters(module: nn.Module) -> int:
    return sum(p.numel() for p in module.parameters() if not nn.parameter.is_lazy(p))
