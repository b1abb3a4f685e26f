"""Implements `Replica`, the interface to a machine's training state, for a user's loop.

A *state* is a dict of named entries, which is stored, or sent to a machine that joins later.
state/replica.py documents the methods that have no docstring here.

In addition to the entries of common/objects.py, a state has:

    position    a `LoopPosition`
    epochs      see `LoopReplica`
    rng         the shared state of the global generators, and of those among the objects
    starts      see `LoopReplica`
    metrics     the results of the last step's `all_reduce`
    variables   the script's variables that the loop has changed; they are compared, not loaded
    grad/0      the pending gradient of a trained tensor, if an accumulation outlasts its loop
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire.base import tensor_file
from thinwire.coordination.machine.program import Program, in_words, own_program
from thinwire.sync.common.estimator import StepEstimator
from thinwire.sync.common.memory import MeanPlacement
from thinwire.sync.common.objects import Objects
from thinwire.sync.connect.rng import RngState, rng_state, set_rng_state
from thinwire.sync.connect.variables import Numbers, VariableWatch
from thinwire.sync.costs.admission import TrainingEstimates
from thinwire.sync.costs.estimates import StepCosts
from thinwire.sync.reducer.checksums import are_finite
from thinwire.sync.reducer.means import Means
from thinwire.sync.state.replica import Content
from thinwire.sync.state.states import Steps

GRADIENTS = "grad/"
PROGRAM = "program"
"""The key of the script's `Program` in a signature."""
AFTER_LOOP = 0
"""The key in `LoopReplica.starts` of the code that follows the last complete loop."""
UNTIMED_STEP = 3600.0
"""The seconds assumed for a step before any is timed; long, so that no guess lowers the bits."""


@dataclass
class LoopPosition:
    """A program's position in its training loops.

    Args:
        steps: the total number of steps taken.
        loop: the number of calls of `steps` and `batches` so far.
        index: the index of the next step or batch in the current loop.
        epoch_rng: the RNG state with which the loader began the current loop; empty until then.
        first_data: checksums of the data with which the current loop began.
        is_over: whether the current loop has ended.
        loader_rng: if the loop has ended, the states of its loader's own generators.
    """

    steps: int = 0
    loop: int = 0
    index: int = 0
    epoch_rng: RngState = field(default_factory=dict)
    first_data: list[int] = field(default_factory=list)
    is_over: bool = False
    loader_rng: list[torch.Tensor] = field(default_factory=list)

    def advance(self, is_step: bool) -> None:
        """Counts an iteration of the loop. It is a step if it has reduced a gradient."""
        self.steps += is_step
        self.index += 1


class LoopReplica:
    """Holds the user's objects, and the state that synchronous steps keep for them.

    Attributes:
        loop_position: the loop position that the objects' state belongs to.
        epochs: for each call of `Run.epochs`, the latest epoch and the number of loops before it.
        starts: the RNG state with which the script's own code began: in the current epoch of each
            call of `Run.epochs`, and under `AFTER_LOOP`. A newcomer runs that code again.
        metrics: the results of the last step's `all_reduce`.
        variables: watches the script's own variables.
        variables_of_run: those variables' values in the state that was loaded last.
        joined_at: the step of that state; 0 if none was loaded.
        steps_left: the number of steps that the loops still expect to take; None if unknown.
        estimator: has the durations of the latest steps.
        means: the gradient means, numbered 0 for all optimizers together, or else 1 + an
            optimizer's index.
        placement: chooses the device for the means' buffers.
    """

    can_skip = True

    def __init__(self, objects: Objects, outer_on: object = None) -> None:
        self.objects = objects
        self.loop_position = LoopPosition()
        self.epochs: dict[int, tuple[int, int]] = {}
        self.starts: dict[int, RngState] = {}
        self.metrics: dict[str, float] = {}
        self.variables = VariableWatch()
        self.variables_of_run: Numbers = {}
        self.joined_at = 0
        self.steps_left: int | None = None
        self.placement = MeanPlacement(
            outer_on, lambda _: objects.modules(), lambda _: objects.optimizers
        )
        self.means = Means(self.placement.new_mean)
        self.estimator = StepEstimator(self.means, objects.device, UNTIMED_STEP)
        self._override_entries: dict[str, Any] | None = None

    @property
    def steps(self) -> Steps:
        override = self._override_entries
        # All optimizers count as one, number 0.
        return {0: self.loop_position.steps if override is None else override["position"]["steps"]}

    @property
    def position(self) -> int:
        return self.loop_position.steps

    def digest(self) -> int:
        # Most programs seed only torch, and draw nothing from the other generators.
        loop_and_index = self.loop_position.loop, self.loop_position.index
        checksum = _Checksum()
        tensor_file.save(
            [self.objects.entries(), loop_and_index, torch.get_rng_state()],
            checksum,
        )
        return int.from_bytes(checksum.hasher.digest()[:6], "little")

    def signature(self) -> Mapping[str, str]:
        return self.objects.signature() | {PROGRAM: json.dumps(own_program())}

    def mismatch(self, signature: Mapping[str, str], machine: int) -> str:
        of_objects = {name: value for name, value in signature.items() if name != PROGRAM}
        reason = self.objects.mismatch(of_objects, "in the run", f"on machine {machine}")
        # Any other argument may tell the program whether to listen or to join.
        program = Program(*json.loads(signature.get(PROGRAM, "[]")))
        program = program.with_numbers_only(own_program())
        own = own_program().with_numbers_only(program)
        differences = program.other_files(own)
        differences += program.other_arguments(own, "on that machine", "in the run")
        if differences and not reason:
            return f"machine {machine} runs another program: {in_words(differences)}"
        if not (reason or tensor_file.is_plain(self.objects.entries())):
            return "a state_dict has classes that only a pickle could send"
        return reason

    def entries(self, content: Content) -> dict[str, Any]:
        if self._override_entries is not None:
            return self._override_entries
        return self.entries_at(self.loop_position, self.rng(), with_frozen=content == "export")

    def entries_at(
        self,
        position: LoopPosition,
        rng: RngState,
        with_gradients: bool = False,
        with_frozen: bool = False,
    ) -> dict[str, Any]:
        """Returns the entries of the objects' present state, as the state at a given position."""
        loop_entries = {
            "position": dict(vars(position)),
            "epochs": self.epochs,
            "rng": rng,
            "starts": self.starts,
            "metrics": self.metrics,
            "variables": self.variables.changed(),
        }
        for number, p in enumerate(self.objects.trained() if with_gradients else ()):
            if p.grad is not None:
                loop_entries[f"{GRADIENTS}{number}"] = p.grad.detach()
        return self.objects.entries(with_frozen) | loop_entries

    @contextmanager
    def overridden_by(self, entries: dict[str, Any]) -> Iterator[None]:
        """Lets `entries` stand for this replica's state during a block, in which it is stored."""
        self._override_entries = entries
        try:
            yield
        finally:
            self._override_entries = None

    def rng(self) -> RngState:
        """Returns the state of the global generators, and of those among the objects."""
        return rng_state(self.objects.device) | {"given": self.objects.generator_states()}

    def set_rng(self, state: RngState) -> None:
        """Restores the result of `rng`."""
        set_rng_state(state, self.objects.device)
        self.objects.set_generator_states(state.get("given", ()))

    def costs(self, machines: int) -> StepCosts:
        return self.estimator.costs(machines, self.objects.trained)

    def estimates(self) -> TrainingEstimates:
        return self.estimator.estimates(self.steps_left)

    def is_finite(self) -> bool:
        return are_finite(self.objects.weights().values())

    def load(self, entries: Mapping[str, Any], loop: int) -> None:
        """Loads another machine's state, or a stored one. `loop` is the program's current loop."""
        # On its way to a later loop, the program may add parameter groups.
        self.objects.load(
            entries, with_optimizers=entries.get("position", {}).get("loop", 0) <= loop
        )
        self.epochs = dict(entries["epochs"])
        self.loop_position = LoopPosition(**entries["position"])
        self.starts = dict(entries.get("starts", {}))
        self.metrics = dict(entries.get("metrics", {}))
        self.variables_of_run = entries.get("variables", {})
        self.joined_at = self.loop_position.steps
        self.set_rng(entries["rng"])
        for number, p in enumerate(self.objects.trained()):
            if (gradient := entries.get(f"{GRADIENTS}{number}")) is not None:
                p.grad = torch.empty_like(p).copy_(gradient)
        self.estimator.times.forget()
        self.means.clear()


class _Checksum:
    """A file that only hashes its data. A CRC would not do: each tensor is followed by its CRC."""

    def __init__(self) -> None:
        self.hasher = hashlib.sha256()

    def write(self, data: Any, /) -> None:
        self.hasher.update(data)
