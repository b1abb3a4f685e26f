"""Lets programs read the model that all workers agree on, between two rounds.

Between rounds a worker's parameters hold local steps of its own. Where all replicas are equal after
each round, every worker still has the agreed model, as the anchor. So it can be evaluated, saved or
exported without another round. The model of a worker among others is in one of these states:

    state    begins with               parameters     state_dict()      told by
    -------  ------------------------  -------------  ----------------  -------------------------
    agreed   a round on time, sync()   agreed         the parameters    not worker.ahead
    ahead    a local step              own steps      agreed copies     worker.ahead
    shown    agreed_model(), if ahead  agreed         copies of these   cycle.weights
    written  a write by the program    the program's  the parameters    model.written()
    swapped  a load after a read       the program's  the parameters    an `Own` without `inner`
    resumed  loading the own state     as when saved  as when saved     an `Own` with `inner`

"Shown" refuses a step, and ends with its block: the own steps return, but what the program has
written inside stays. "Written" holds for each tensor by itself. In "swapped" and "resumed", loading
the agreed model brings the own steps back. These three end with the next step or round.

    local_steps/worker/writes/   finds what the program has written
    agreed_block.py   shows the agreed model in the parameters
    agreed_reads.py   answers state_dict()
    agreed_copies.py  keeps the copies that it has returned up to date
    agreed_loads.py   saves and restores the own steps
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from weakref import finalize, ref

import torch
from torch import nn

from thinwire.base.heap import objects_of
from thinwire.base.private_apis.torch import (
    BeforeCall,
    hook_state_dict,
    never_compiled,
    own_parameters,
)
from thinwire.local_steps.runtime.agreed_block import Block
from thinwire.local_steps.runtime.agreed_loads import LEARNED, Loads
from thinwire.local_steps.runtime.agreed_reads import Reads
from thinwire.local_steps.runtime.modes import Modes
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.runtime.state_hooks import AfterLoadHook, BeforeLoadHook, StateHook
from thinwire.local_steps.runtime.step_cycle import StepCycle
from thinwire.local_steps.worker.parameters import Given, unwrapped_module
from thinwire.local_steps.worker.writes import SinceStep

OWN_SCORE = (
    "the model is evaluated between two rounds: each rank scores its own local steps, whereas "
    "state_dict() gives the model that all ranks agree on. To score what you save, evaluate inside "
    "`with optimizer.agreed_model():`"
)
OWN_AVERAGE = (
    "the model is evaluated with weights that the program has put in, such as a moving average. If "
    "these follow model.parameters(), each worker has its own, and their scores differ. To stop or "
    "to lower the rate on all ranks at once, average the score over the ranks first"
)


class AgreedModel:
    """Connects the four parts to a program's modules, and tells them of each step.

    Args:
        runner: the worker's runner.
        given: what `LocalSGD` was given; `state_dict` of its modules returns agreed tensors.
        modes: the train and eval modes of the inner optimizer.
        cycle: the state of its step.
    """

    def __init__(self, runner: RoundRunner, given: Given, modes: Modes, cycle: StepCycle) -> None:
        self._runner = runner
        self._worker, self._hooked = runner.worker, False
        self.model = SinceStep(runner.worker, given if isinstance(given, nn.Module) else None)
        self.block = Block(runner, self.model, modes, cycle)
        self.reads = Reads(runner, self.model, self.block)
        self.loads = Loads(runner, self.model, self.block, self.reads)
        if self.model.module is not None:
            self._hook(self.model.module.modules())

    def _hook(self, modules: Iterable[nn.Module]) -> None:
        """Makes `state_dict` of these modules return agreed tensors."""
        if self._hooked:
            return
        self._hooked = True
        hooks = StateHook(self.reads), BeforeLoadHook(self.loads), AfterLoadHook(self.loads)
        for module in modules:
            hook_state_dict(module, hooks[0], hooks[1])
            # The method of a scripted module refuses, although the hook works.
            nn.Module.register_load_state_dict_post_hook(module, hooks[2])  # type: ignore[no-untyped-call]
        self_ = ref(self)
        self._worker.unsent.reads_agreed = lambda: (
            (me := self_()) is not None and me.reads.in_states
        )
        self._worker.unsent.holds_own = lambda: (
            (me := self_()) is not None and me.block.holds_own_weights()
        )
        self._worker.unsent.lacks = lambda: (0, 0) if (me := self_()) is None else me.reads.lacks()

    def _hook_owners(self, even_alone: bool = False) -> None:
        """Finds the modules of parameters that were given alone, as to one of two optimizers."""
        if self._worker.members.is_simulated and not self._worker.settings.overlaps:
            # Each of perhaps a thousand workers would search the heap, and after a round that is
            # on time the parameters are the agreed ones anyway.
            return
        if not self._hooked and (self._worker.has_others or even_alone):
            own = {id(p) for _, p in self._worker.named}
            modules = objects_of(nn.Module, made_after=self._worker.named[0][1])
            held = ((m, own_parameters(m)) for m in modules)
            owners = [m for m, params in held if any(id(p) in own for p in params.values())]
            self._hook(owners)
            if self._worker.has_others:
                self._worker.shared.follow(owners, self._worker.named)

    def watch_scores(self) -> None:
        """Warns once if the model is evaluated while it holds this worker's own local steps."""
        worker, self_ = self._worker, ref(self)
        if self.model.module is None or not worker.has_others or worker.members.is_simulated:
            return

        def called(module: nn.Module, _: Any) -> None:
            if not (module.training or torch.is_grad_enabled() or (me := self_()) is None):
                me._scored()

        # Programs call a wrapper or the module in it, and compiled code does not report its calls.
        for module in {self.model.module, unwrapped_module(self.model.module)}:
            watching = BeforeCall(module, never_compiled(called))
            watching.start()
            finalize(self, watching.stop)

    def _scored(self) -> None:
        own = self._worker.ahead and not (self.block.is_open or self._worker.reads_own)
        due = own and self._worker.members.is_first and OWN_SCORE not in self.model.warned
        if due and not self.model.holds_other_weights():
            self.model.warn("local-score", OWN_SCORE)

    def name_own_average(self) -> None:
        """Warns once if an evaluation finds other weights that no `load_state_dict` has put in."""
        due = self._worker.members.is_first and OWN_AVERAGE not in self.model.warned
        if due and not self.model.was_loaded and self.model.holds_other_weights():
            self.model.warn("local-score", OWN_AVERAGE)

    def is_untouched(self) -> bool:
        """Returns whether a step may begin without a look at the weights."""
        # NumPy, a collective or a kernel writes without any sign. If it does so after each step,
        # the first step after a round finds that.
        is_due = not self._runner.local or bool(self._worker.writes.edits.last)
        return not is_due and self.model.writes.are_untouched(self._worker.named)

    def step_begins(self) -> None:
        """Notes that a local step begins with the weights that the model holds now."""
        if self._hooked or not self._worker.members.is_simulated:
            is_untouched = self.is_untouched()
            samples = self.model.writes.step_begins(self._worker.named, is_untouched)
            self._worker.writes.edits.add(*samples)
        self._worker.inner_watch.step_begins(self._worker.named)

    def stepped(self) -> None:
        """Notes a local step or a round."""
        read = self.model.read
        self.loads.stepped()
        self.model.stepped(watched=self._hooked or not self._worker.members.is_simulated)
        self.reads.stepped(read)
        self._hook_owners()

    def restore(self, state: dict[str, Any], own: bool) -> None:
        """Like `Loads.restore`; first finds the modules, into which a model may be loaded next."""
        self._hook_owners(even_alone=LEARNED in state)
        self.loads.restore(state, own)
