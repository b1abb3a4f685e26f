"""The weights and the optimizer state of a script, as machines send them to each other.

A state is a dictionary. These are its entries for optimizer number 0:

    model/0/NAME      a tensor that has trained, or a buffer; for an export also a frozen one
    export/0          the additional data that `thinwire export` needs
    state/0/7         the optimizer's state of its eighth tensor
    optimizer/0       the rest of the optimizer's `state_dict`
    learned/0         the learning rates, and state that depends on a metric; see `Learned`
    scaler            the state of the script's `GradScaler`

A machine that has received a state *fast-forwards*: its script runs the steps that it has missed,
without training. meeting.py calls `catch_up` with the state, `restore` once the script has reached
the run's step, and `training_continues` at the first step that trains.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from enum import Enum, auto
from typing import Any, Protocol
from weakref import ref

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.base import tensor_file
from thinwire.base.device_number import scale_of
from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.torch import persistent_buffers
from thinwire.coordination.machine.channel import Status
from thinwire.coordination.state.phases import Phase
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.pacer import round_seconds
from thinwire.local_steps.worker.fingerprints import fingerprints_of, first_difference
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.local_steps.worker.statistics import layers_of
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.optimizers.learned import (
    load_state,
    read_learned,
    state_of,
    write_learned,
)
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.script.join_mode.synchronous.gradient_watch import GradientWatch
from thinwire.script.join_mode.synchronous.support import setting
from thinwire.sync.common.entries import entries_under, select_parameters
from thinwire.sync.common.estimator import StepEstimator
from thinwire.sync.common.memory import MeanPlacement
from thinwire.sync.costs.admission import TrainingEstimates
from thinwire.sync.costs.estimates import StepCosts, expected_overlap
from thinwire.sync.membership.candidate import CatchUp
from thinwire.sync.reducer.checksums import are_finite, checksum_of_tensors
from thinwire.sync.reducer.means import Means
from thinwire.sync.state.drift import FrozenWeights
from thinwire.sync.state.replica import Content
from thinwire.sync.state.spool import release_pages
from thinwire.sync.state.states import Steps, TrainingState
from thinwire.trainers.rollouts import tensors_in


class StepOutcome(Enum):
    """What an optimizer's step does with its gradient."""

    TAKEN = auto()
    """It applies the gradient."""
    SKIPPED = auto()
    """It has no effect on any machine, since some machine's gradient is not finite."""
    DROPPED = auto()
    """It has no effect, since another machine's script has skipped the batch."""
    UNCOUNTED = auto()
    """Like `DROPPED`, and it is not counted, since that machine has counted no step."""
    FAST_FORWARDED = auto()
    """It has no effect, since the run has taken it already."""


class StepCount(Protocol):
    """Counts an optimizer's steps; see `SynchronousSteps`."""

    steps: int

    @property
    def is_unscaled(self) -> bool: ...

    def add_steps(self, steps: int) -> None: ...


class Trained:
    """One optimizer of the script, and the models that it trains.

    Attributes:
        number: the optimizer's number in the script.
        folder: its folder in the run's store.
        optimizer: a weak reference to it.
        counter: counts its steps.
        first_step: its step count when it began to train in this process.
        place: the epoch and the index of the batch that produced its last gradient.
        has_ended: whether its training has ended.
        frozen: the parameters of its models that no optimizer trains.
    """

    def __init__(
        self, phase: Phase, optimizer: Optimizer, models: Sequence[nn.Module], counter: StepCount
    ) -> None:
        self.number = phase.optimizer
        self.folder = phase.folder
        self.optimizer = ref(optimizer)
        self.counter = counter
        self.first_step = phase.step
        self.place: tuple[int, ...] = ()
        self.has_ended = False
        self.frozen = FrozenWeights(p for model in models for p in model.parameters())
        # A script's function may return, and drop its model, before the last state is stored.
        self._strong_refs = [unwrapped_module(model) for model in models]
        self._models = [ref(model) for model in self._strong_refs]
        self._layers = [layer for model in self._strong_refs for layer in layers_of(model)]

    @property
    def models(self) -> list[nn.Module]:
        """The optimizer's models that have not been garbage collected."""
        return [model for reference in self._models if (model := reference()) is not None]

    @property
    def is_released(self) -> bool:
        """Whether a later optimizer has replaced this optimizer."""
        return not self._strong_refs

    def release(self) -> None:
        """Drops the strong references to the models, so that they can be freed."""
        self._strong_refs = []
        self._layers = []
        self.frozen = FrozenWeights(())

    def gradient_is_complete(self, place: tuple[int, ...]) -> None:
        """Records the batch of the optimizer's present gradient."""
        self.place = place

    def end(self) -> None:
        """Records that the optimizer's training has ended."""
        self.has_ended = True

    def _named_tensors(
        self, list_tensors: Callable[[nn.Module], Iterable[tuple[str, Any]]]
    ) -> dict[str, Tensor]:
        tensors: dict[str, Tensor] = {}
        for index, model in enumerate(self.models):
            prefix = f"{index}." if len(self._models) > 1 else ""
            pairs = ((n, t) for n, t in list_tensors(model) if isinstance(t, Tensor))
            tensors |= {prefix + unwrapped_name(name): tensor for name, tensor in pairs}
        return tensors

    def parameters(self) -> dict[str, Tensor]:
        """Returns the models' parameters. A tied parameter appears under each of its names."""
        return self._named_tensors(lambda model: model.named_parameters(remove_duplicate=False))

    def buffers(self) -> dict[str, Tensor]:
        """Returns the models' persistent buffers."""
        return self._named_tensors(persistent_buffers)

    @property
    def has_statistics(self) -> bool:
        """Whether any of the models has a normalization layer with running statistics."""
        return bool(self._layers)

    def statistics(self) -> list[Tensor]:
        """Returns the running statistics, which machines average in every step."""
        return [t for layer in self._layers for t in layer.tensors() if t.is_floating_point()]


class ScriptReplica:
    """Reads and writes this process's training state, as the `Replica` interface requires.

    Args:
        data: the objects that follow the script's data.
        watch: knows the script's `GradScaler`.
        status: tells how many steps remain.
        device: where the first optimizer's model computes.
        earlier_steps: the step counts of earlier optimizers that a resumed script has skipped.

    Attributes:
        trained: the script's optimizers and their models, keyed by the optimizer's number.
        device: where the newest optimizer's model computes.
        means: the objects that average each optimizer's gradients; empty except on the first rank.
        estimator: has the durations of the latest steps.
        skipped: the optimizers whose latest mean gradient was not finite.
        lacking: the number of steps by which the received state lags the step to catch up to.
    """

    def __init__(
        self,
        data: MachineData,
        watch: GradientWatch,
        status: Status,
        device: torch.device,
        earlier_steps: Steps,
    ) -> None:
        self._placement = MeanPlacement(
            setting("outer_on"),
            lambda number: self.trained[number].models,
            lambda number: [self.trained[number].optimizer()],
        )
        self.trained: dict[int, Trained] = {}
        self.device = device
        self.means = Means(self._placement.new_mean)
        self.estimator = StepEstimator(self.means, device, data.splitter.first_step_seconds)
        self.skipped: set[int] = set()
        self.lacking = 0
        self._data = data
        self._watch = watch
        self._status = status
        self._earlier_steps = dict(earlier_steps)
        self._has_trained: WeakIdKeyDictionary = WeakIdKeyDictionary()
        # The steps that the other machines had taken before the last exchange, and this one not.
        self._missed_steps = 0
        self._targets: Steps = {}  # The step count that each optimizer must catch up to.
        # Its state is restored whenever the script has reached those counts, until a step trains.
        self._catch_up: CatchUp | None = None

    def add(self, trained: Trained) -> None:
        """Adds a new optimizer, and releases the optimizers that have ended."""
        for old in self.trained.values():
            if old.has_ended or old.optimizer() is None:
                old.release()
                self.means.release(old.number)
                self.skipped.discard(old.number)
        optimizer = trained.optimizer()
        assert optimizer is not None
        self.trained[trained.number] = trained
        self.device = params_of(optimizer)[0].device
        self.note_trained(trained)
        self._write_tensors([trained], with_weights=True)

    # A step.

    def loss_scale(self) -> float | Tensor:
        """Returns the factor by which the script's `GradScaler` multiplies its loss."""
        return scale_of(self._watch.scaler(), self.device)

    def removed_scale(self, trained: Trained) -> float:
        """Returns the factor by which an optimizer's gradients were unscaled after their pass."""
        return float(self.loss_scale()) if trained.counter.is_unscaled else 1.0

    def gradient_is_complete(self, trained: Trained, fraction: float) -> None:
        """Records a new gradient, whose passes have each had this fraction of a batch."""
        self._placement.part_ends(fraction)
        self.skipped.discard(trained.number)
        trained.gradient_is_complete(self._data.splitter.part.place)

    def step_is_averaged(self, trained: Trained, is_skipped: bool, missed_steps: int) -> None:
        """Records the result of an exchange; see `_Result` in exchange.py."""
        self._missed_steps = missed_steps
        if is_skipped:
            self.skipped.add(trained.number)

    def note_trained(self, trained: Trained) -> None:
        """Records the tensors that train now, since a script may freeze them later."""
        if (optimizer := trained.optimizer()) is not None:
            self._has_trained.update(dict.fromkeys(training_in(optimizer), True))

    def statistics(self, trained: Trained) -> list[Tensor]:
        """Returns the running statistics that an optimizer's exchange averages.

        This includes the statistics of earlier optimizers that trained on the same batch. In a GAN,
        the generator's pass also runs the discriminator, after the discriminator's own exchange.
        """
        if len(self.trained) == 1 and not trained.has_statistics:
            return []
        earlier = (other for other in self.trained.values() if other.number < trained.number)
        same_batch = (other for other in earlier if trained.place and other.place == trained.place)
        sources = (*same_batch, trained)
        return list({id(t): t for source in sources for t in source.statistics()}.values())

    # The `Replica` interface, which the manager calls; sync/state/replica.py documents it.

    @property
    def can_skip(self) -> bool:
        fit = self._data.activity.fit
        return fit is not None and fit.can_skip

    @property
    def steps(self) -> Steps:
        steps = {number: trained.counter.steps for number, trained in self.trained.items()}
        return self._earlier_steps | steps

    @property
    def position(self) -> int:
        return sum(self.steps.values()) - self.lacking

    def costs(self, machines: int) -> StepCosts:
        costs = self.estimator.costs(machines, self._exchanged_tensors)
        cut = self._data.step_sampler.cut
        passes = max(1.0, cut.items / machines) if cut.unit == "micro-batch" else 1.0
        # Among several ranks, a gradient is complete only when DDP has averaged it.
        last_pass = costs.step / passes if own_ranks()[1] == 1 else 0.0
        overlap = expected_overlap(last_pass, costs.entries)
        return costs._replace(round=round_seconds(costs.entries, self.device), overlap=overlap)

    def _exchanged_tensors(self) -> list[Tensor]:
        """Returns the tensors that a step exchanges; before any exchange, all trained tensors."""
        for numbers in (self.means.last_exchanges, self.trained):
            optimizers = (self.trained[number].optimizer() for number in numbers)
            if tensors := [p for o in optimizers if o is not None for p in training_in(o)]:
                break
        return tensors

    def estimates(self) -> TrainingEstimates:
        return self.estimator.estimates(self._status.steps_left, has_ranks=own_ranks()[1] > 1)

    def is_finite(self) -> bool:
        return all(t.is_released or self._is_finite(t) for t in self.trained.values())

    def _is_finite(self, trained: Trained) -> bool:
        return are_finite(self._weights(trained).values())

    def digest(self) -> int:
        optimizers = (t.optimizer() for t in self.trained.values())
        states = [o.state.get(p, {}) for o in optimizers if o is not None for p in params_of(o)]
        weights = [p for t in self.trained.values() for p in self._weights(t).values()]
        return checksum_of_tensors([*weights, *tensors_in(states)])

    def mismatch(self, signature: Mapping[str, str], machine: int) -> str:
        optimizers = (trained.optimizer() for trained in self.trained.values())
        if not all(tensor_file.is_plain(state_of(o)) for o in optimizers if o is not None):
            return "the optimizer's state has classes that only a pickle could send"
        if name := first_difference(self.signature(), signature):
            return f"machine {machine} has different values in the frozen tensor {name!r}"
        return ""

    def signature(self) -> dict[str, str]:
        fingerprints: dict[str, str] = {}
        for trained in self.trained.values():
            trained_ids = {id(p) for p in self._weights(trained).values()}
            for model in trained.models:
                fingerprints |= fingerprints_of(model, trained_ids)
        return fingerprints

    def entries(self, content: Content) -> dict[str, Any]:
        entries: dict[str, Any] = {}
        for number, trained in self.trained.items():
            if trained.is_released and not self._is_finite(trained):
                continue  # An earlier trial of a hyperparameter search has diverged.
            entries |= self._entries_of_model(trained, with_frozen=content == "export")
            optimizer = trained.optimizer()
            if content == "weights" or optimizer is None or trained.has_ended:
                continue
            saved = state_of(optimizer)
            if not tensor_file.is_plain(saved):
                continue
            entries |= {f"state/{number}/{i}": s for i, s in saved.pop("state", {}).items()}
            entries[f"optimizer/{number}"] = saved
            entries[f"learned/{number}"] = read_learned(optimizer, self._data.activity.fit)
        if (scaler := self._watch.scaler()) is not None:
            entries["scaler"] = scaler.state_dict()
        return entries

    def shared_tensors(self, trained: Trained) -> dict[str, Tensor]:
        """Returns the weights and buffers that should be equal on all machines, each once."""
        buffers = {} if setting("buffers") == "local" else trained.buffers()
        unique = {id(t): (name, t) for name, t in (self._weights(trained) | buffers).items()}
        return dict(unique.values())

    def frozen_samples(self, trained: Trained) -> list[Tensor]:
        """Returns samples of the parameters that no optimizer trains, if the script writes any."""
        return trained.frozen.samples_if_changed(self._has_trained)

    def _weights(self, trained: Trained) -> dict[str, Tensor]:
        """Returns the parameters that train, or have trained before."""
        self.note_trained(trained)
        return {name: p for name, p in trained.parameters().items() if p in self._has_trained}

    def _entries_of_model(self, trained: Trained, with_frozen: bool) -> dict[str, Any]:
        """Returns the `model/` and `export/` entries of one optimizer."""
        trained_ids = {id(p) for p in self._weights(trained).values()}
        selected, export = select_parameters(
            trained.models, trained.parameters(), trained_ids, with_frozen
        )
        tensors = selected | trained.buffers()
        entries = {f"model/{trained.number}/{name}": t.detach() for name, t in tensors.items()}
        return entries | {f"export/{trained.number}": export}

    # Loading a state from another machine.

    def catch_up(self, catch_up: CatchUp) -> None:
        """Loads a state's weights at once, since the script may evaluate or save while behind."""
        targets, new_state = catch_up
        state = new_state or self._state  # A later meeting may only have raised the targets.
        self._catch_up = CatchUp(targets, state)
        self._targets = targets
        first = min(self.trained)
        self._earlier_steps |= {n: steps for n, steps in targets.items() if n < first}
        if new_state is not None:
            if (scaler := self._watch.scaler()) is not None:
                # Steps without training never overflow, so the scale would grow without limit.
                new_state.entries.setdefault("scaler", scaler.state_dict())
            self._write_tensors(self.trained.values(), with_weights=True)
        reached = targets if state is None else state.steps
        self.lacking = sum(targets.values()) - sum(reached.values())

    @property
    def _state(self) -> TrainingState | None:
        return None if self._catch_up is None else self._catch_up.state

    def count_missed(self, targets: Steps) -> None:
        """Counts the steps whose batches the script has had already, up to `targets`."""
        missed = self._missed_steps
        self._missed_steps = 0
        for number, trained in self.trained.items():
            steps = max(0, min(missed, targets.get(number, 0) - trained.counter.steps))
            trained.counter.add_steps(steps)
            missed -= steps

    def steps_behind(self, trained: Trained) -> int:
        """Returns how many steps of an optimizer the script must still run through."""
        if trained.number not in self._targets:
            return 0
        return max(0, self._targets[trained.number] - trained.counter.steps)

    @property
    def is_behind(self) -> bool:
        """Whether the script has been given a state, and the weights are not those of its step."""
        if self._catch_up is None:
            return False
        steps = self.steps
        return self.lacking > 0 or any(steps.get(n, 0) < end for n, end in self._targets.items())

    @property
    def is_training(self) -> bool:
        """Whether the script has taken a step of its own since it was last given a state."""
        return self._catch_up is None

    def is_before_later_steps(self, trained: Trained) -> bool:
        """Returns whether the script has caught up with one optimizer, but not with a later one."""
        if self._targets.keys() <= {trained.number}:
            return False
        steps = self.steps
        later = (number for number in self._targets if number > trained.number)
        is_due = any(n not in steps or steps[n] < self._targets[n] for n in later)
        return is_due and not self.steps_behind(trained)

    def fast_forwarded_step_ends(self, trained: Trained) -> None:
        """Restores the received tensors, which a step without training may have changed."""
        optimizer = trained.optimizer()
        assert optimizer is not None
        # Such a step has a learning rate of zero, so weights move only in a group without one.
        has_no_rate = any(group.get("lr") is None for group in optimizer.param_groups)
        is_last = self.steps_behind(trained) == 0
        self._write_tensors([trained], with_weights=has_no_rate or is_last)

    def restore(self) -> None:
        """Gives the optimizers the state that was received, once the script has caught up."""
        if self._catch_up is None or self._catch_up.state is None:
            return
        entries = self._catch_up.state.entries
        # The weights have not moved since `catch_up`, but the present step has written buffers.
        self._write_tensors(self.trained.values(), with_weights=False)
        for number, trained in self.trained.items():
            optimizer = trained.optimizer()
            if optimizer is not None and f"optimizer/{number}" in entries:
                weights = self._weights(trained).items()
                casts = any(
                    entries.get(f"model/{number}/{n}", p).dtype != p.dtype for n, p in weights
                )
                states = entries_under(entries, f"state/{number}/")
                load_state(optimizer, states, entries[f"optimizer/{number}"], casts)
                learned = deepcopy(entries.get(f"learned/{number}", {}))
                write_learned(optimizer, self._data.activity.fit, learned)
        if (scaler := self._watch.scaler()) is not None and entries.get("scaler"):
            old_scale = scaler.get_scale()
            scaler.load_state_dict(entries["scaler"])
            # The present gradients were computed with the old scale.
            optimizers = (t.optimizer() for t in self.trained.values() if not t.counter.is_unscaled)
            for p in (p for o in optimizers if o is not None for p in params_of(o)):
                if p.grad is not None:
                    p.grad.mul_(scaler.get_scale() / old_scale)

    def training_continues(self) -> None:
        """Frees the received state, once the script trains again."""
        self.lacking = 0
        self._catch_up = None

    @torch.no_grad()
    def _write_tensors(self, optimizers: Iterable[Trained], with_weights: bool) -> None:
        """Copies the received buffers, and optionally the weights, into the script's models."""
        if (state := self._state) is None:
            return
        for trained in optimizers:
            tensors = trained.buffers() | (trained.parameters() if with_weights else {})
            for name, tensor in tensors.items():
                stored = state.entries.get(f"model/{trained.number}/{name}")
                if stored is None:
                    continue
                if stored.shape != tensor.shape:
                    raise ConfigError(
                        f"{name!r} has the shape {tuple(tensor.shape)} here, and "
                        f"{tuple(stored.shape)} in the run's state. Give all machines the same "
                        "model, or name another folder with --join for a new run"
                    )
                # Another optimizer's graph may still hold the tensor.
                tensor.data.copy_(stored)
                release_pages()
                if isinstance(tensor, nn.Parameter) and tensor.requires_grad:
                    self._has_trained[tensor] = True
