"""Runs rounds for a machine that trains with DeepSpeed.

Rounds update the weights that the model computes with: the full parameters up to ZeRO-2, and a
`Zero3ModelView` with ZeRO-3. An optimizer step overwrites these from DeepSpeed's float32 master
weights, so the same update is applied to the master weights before that step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, cast
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import nn

from thinwire.base import host, piecewise
from thinwire.base.private_apis import deepspeed
from thinwire.base.private_apis.torch import is_running
from thinwire.base.warning import warn_once
from thinwire.coordination.state.phases import Phase
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of
from thinwire.script.join_mode.process.experiment import confirm_run
from thinwire.script.join_mode.stepping.local import LocalStepping
from thinwire.script.join_mode.synchronous.support import NEEDS_LOCAL_STEPS, refuse_if_asked
from thinwire.script.join_mode.world import JoinedWorld
from thinwire.script.libraries.deepspeed.partitions import Zero3ModelView
from thinwire.script.libraries.deepspeed.stand_in import ProxyOptimizer
from thinwire.script.libraries.torch import follower
from thinwire.script.loads import LOADED_STATES, SCRIPT_STEPS_KEY
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.patch import replaced

Call = Callable[[], Any]
GATHERED_WARNING = (
    "the script evaluates or saves inside GatheredParameters, and so reads this machine's own "
    "weights between two rounds. For the model that all machines agree on, evaluate outside the "
    "block, and save with save_16bit_model() or save_checkpoint()"
)


class EngineAdapter:
    """Keeps an engine's partitions and master weights in sync with what its rounds write.

    Args:
        engine: the DeepSpeed engine, at its first step.
        view: the engine's model as the rounds see it with ZeRO-3; None with a lower stage.
        rounds: the rounds of the engine's `ProxyOptimizer`.
    """

    def __init__(self, engine: Any, view: Zero3ModelView | None, rounds: ScriptRounds) -> None:
        self.engine = engine
        self._view = view
        self.rounds = rounds
        self.params = [p for group in deepspeed.groups_of(engine.optimizer) for p in group]
        # Whether rounds have written values that the partitions, or the master weights, still lack.
        self._partitions_stale = True
        self._masters_stale = True
        self._decayed: dict[int, float] = {}
        keeper = rounds.state_keeper
        # DeepSpeed clears gradients after each pass, and its skipped steps already count as steps.
        keeper.counts_skips = False
        self._stale_gradients = keeper.has_other_weights
        rounds.around_write = self._around_write
        # Inside `GatheredParameters`, one rank may run the model alone.
        rounds.can_swap_in_global_model = lambda: not self.is_gathered()
        rounds.after_inner_step.insert(0, self._count_weight_decay)
        rounds.worker.tracked.on_written.append(self._mark_stale)
        rounds.on_detach.callback(self._detach)
        _ADAPTERS.append(self)
        self._write_partitions()
        if view is not None:
            # Evaluations run on the engine's module, and never on the view that the rounds have.
            rounds.evaluation.remove(rounds)
            trained = set(map(id, self.params))
            in_order = [p for p in engine.module.parameters() if id(p) in trained]
            rounds.evaluation.add(rounds, [engine.module], in_order)
            rounds.remove_at_detach(engine.module.register_state_dict_pre_hook(_warn_if_gathered))

    def local_step(self, step: Call) -> None:
        """Takes a step of the engine's optimizer, and runs a round if one is due."""
        proxy = cast(ProxyOptimizer, self.rounds.inner)
        proxy.copy_hyperparameters()
        proxy.step(real_step=partial(self._real_step, step))
        self._write_partitions()

    def _real_step(self, step: Call) -> None:
        if self._masters_stale:
            self._update_masters()
        with ExitStack() as hooks:
            if self._stale_gradients:
                # The gradients belong to weights that the run's global model has since replaced.
                real = self.engine.basic_optimizer
                hooks.enter_context(real.register_step_pre_hook(_zero_gradients))
            step()
        self._stale_gradients = False
        self._decayed = dict(self.rounds.worker.inner_watch.decayed)
        self.read_partitions()

    def _count_weight_decay(self) -> None:
        # DeepSpeed decays a whole partition, whichever gradients it leaves on the parameters.
        watch = self.rounds.worker.inner_watch
        watch.decayed = self._decayed
        if not getattr(self.engine.optimizer, "overflow", False):
            watch.count_decay(of_all=True)

    def _detach(self) -> None:
        """Leaves the global model in the engine's weights and in its master weights."""
        _ADAPTERS.remove(self)
        # After a final round all ranks arrive here, so a collective is safe. But if the script has
        # called `destroy_process_group()`, NCCL has stopped, and the partitions cannot be gathered.
        if follower().is_ending and self.rounds.has_finished and is_running(dist.group.WORLD):
            self._write_partitions()
        for master, weights in deepspeed.masters_of(self.engine.optimizer):
            master.copy_(weights)

    @contextmanager
    def global_model_in_masters(self) -> Iterator[None]:
        """Temporarily puts the global model into both the weights and the master weights.

        This rank's own master weights are kept on the CPU meanwhile.
        """
        pairs = deepspeed.masters_of(self.engine.optimizer)
        with self.rounds.saved_model(), ExitStack() as undo:
            for master, weights in pairs:
                undo.callback(master.copy_, master.to(host.CPU, copy=True))
                master.copy_(weights)
            yield

    def is_gathered(self) -> bool:
        """Returns whether the script has gathered weights; warns if they are the local model's."""
        gathered = any(map(deepspeed.is_gathered, self.params))
        if gathered and self.rounds.worker.members.is_first and self.rounds.holds_own_weights():
            warn_once("local-score", GATHERED_WARNING)
        return gathered

    def read_partitions(self) -> None:
        """Lets the rounds see what the engine has written to its partitions."""
        if self._view is not None:
            self._view.read()

    def _mark_stale(self) -> None:
        self._partitions_stale = True
        self._masters_stale = True

    def _write_partitions(self) -> None:
        if self._view is not None:
            changed_on_any_rank = self._view.write(self._partitions_stale)
            if changed_on_any_rank:
                self._masters_stale = True
        self._partitions_stale = False

    @contextmanager
    def _around_write(self) -> Iterator[None]:
        """Copies to the partitions what rounds write inside the block."""
        # Ranks reach the end of a script at different times, so none may start a collective there.
        collectives_allowed = not follower().is_ending
        if collectives_allowed:
            self.read_partitions()
        yield
        if collectives_allowed:
            self._write_partitions()

    def _update_masters(self) -> None:
        """Applies to the master weights the change that rounds have made to the weights."""
        for pair in deepspeed.masters_of(self.engine.optimizer):
            for master, weights in zip(*map(piecewise.pieces, pair), strict=True):
                # The part of a master weight that 16 bits cannot represent is kept, since it holds
                # steps that no round has seen yet.
                master.copy_(master - master.to(weights.dtype) + weights.to(master.device))
        self._masters_stale = False


NOT_SYNCHRONOUS = "DeepSpeed reduces and clips the gradients itself"
_UNSHARED: WeakSet[Any] = WeakSet()
"""The engines that train on one machine, since the run does not take local steps."""
_ADAPTERS: list[EngineAdapter] = []
"""The adapters of the engines whose rounds are running."""


def make_optimizer(_: Any, make: Call) -> Any:
    """Lets an engine create its optimizer, and ignores any step that only initializes it."""
    with replaced(follower(), "ignores_steps", True):
        return make()


def take_step(engine: Any, model_step: Call) -> Any:
    """Runs an engine's step as a local step, including one that it skips after an overflow."""
    adapter = _find_adapter(engine)
    if adapter is None and engine not in _UNSHARED:
        adapter = _attach(engine)
    if engine in _UNSHARED:
        with replaced(follower(), "ignores_steps", True):
            return model_step()
    if adapter is None:
        return model_step()
    with replaced(engine.optimizer, "step", partial(adapter.local_step, engine.optimizer.step)):
        return model_step()


def save_checkpoint(engine: Any, save: Call) -> Any:
    """Saves the global model, with this machine's own optimizer state."""
    adapter = _find_adapter(engine)
    if adapter is None:
        return save()
    with adapter.global_model_in_masters():
        return save()


def load_checkpoint(engine: Any, load: Call) -> Any:
    """Loads a checkpoint, and lets running rounds see its weights."""
    result = load()
    adapter = _find_adapter(engine)
    if adapter is not None:
        adapter.read_partitions()
    return result


def gather_state(engine: Any, gather: Call) -> Any:
    """Returns the full state dict of the global model under ZeRO-3, on the first rank."""
    adapter = _find_adapter(engine)
    if adapter is None:
        return gather()
    with adapter.rounds.saved_model():
        state = gather()
        if state and engine.device.type == "cpu":
            # On a CPU the tensors may alias the model, which gets its local weights back after this
            # block. Each is cloned once, so tied weights stay tied.
            copies = {id(tensor): tensor.clone() for tensor in state.values()}
            state.update({name: copies[id(tensor)] for name, tensor in state.items()})
        return state


def _find_adapter(engine: Any) -> EngineAdapter | None:
    return next((adapter for adapter in _ADAPTERS if adapter.engine is engine), None)


def _attach(engine: Any) -> EngineAdapter | None:
    """Starts rounds for an engine.

    Returns None if the engine steps a plain optimizer, which gets its rounds like any other,
    or if the run does not take local steps.
    """
    if (feature := deepspeed.unsupported(engine)) is not None:
        raise ConfigError(
            f"--join and --listen do not work with DeepSpeed's {feature}. Turn that off, and use "
            "plain ZeRO of stage 0 to 3"
        )
    real = engine.basic_optimizer
    if engine.optimizer is real:
        return None
    groups = deepspeed.groups_of(engine.optimizer)
    world = cast(JoinedWorld, follower().world)

    # The rounds of earlier optimizers of the same parameters end first.
    param_ids = {id(p) for group in groups for p in group}
    for old in list(follower().rounds):
        old_params = next((a.params for a in _ADAPTERS if a.rounds is old), params_of(old.inner))
        if param_ids & set(map(id, old_params)):
            follower().release(old, finish=True)

    model = engine.module
    view: Zero3ModelView | None = None
    if engine.zero_optimization_partition_weights():
        view = Zero3ModelView(engine)
        model = view.model
        groups = [list(map(view.counterpart, group)) for group in groups]
    # The log names an optimizer by its class, so the proxy's class gets the real one's name.
    proxy_class = type(type(real).__name__, (ProxyOptimizer,), {})
    optimizer = proxy_class(real, groups, deepspeed.device_of_masters(engine.optimizer))
    confirm_run(engine.global_steps)
    phase = Phase(world.optimizer_registry.number_of(optimizer))
    LOADED_STATES[optimizer] = {SCRIPT_STEPS_KEY: engine.global_steps}
    stepping = world.stepping_for(optimizer, phase.optimizer, NOT_SYNCHRONOUS)
    if not isinstance(stepping, LocalStepping):
        refuse_if_asked(NOT_SYNCHRONOUS)
        world.cannot_share(NEEDS_LOCAL_STEPS.format(NOT_SYNCHRONOUS))
        _UNSHARED.add(engine)
        return None
    world.optimizer_registry.arrive(optimizer, phase.optimizer, [])
    # These rounds never restart: DeepSpeed fixes the trainable parameters when it makes the engine.
    rounds = stepping.start_phase([model], optimizer, phase, may_pause=False)
    return EngineAdapter(engine, view, rounds)


def _warn_if_gathered(module: nn.Module, *_: Any) -> None:
    for adapter in _ADAPTERS:
        if adapter.engine.module is module:
            adapter.is_gathered()


def _zero_gradients(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for p in params_of(optimizer):
        if p.grad is not None:
            p.grad.zero_()
