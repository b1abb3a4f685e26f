"""Rebuilds the state that a trainer resumes from out of ranks' files, if its checkpoint is lost.

A trainer writes its checkpoint on the first machine. But each worker's own files hold the global
weights, its optimizer's state, and the trainer's counters.
"""

from __future__ import annotations

import io
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from thinwire.base import host, tensor_file
from thinwire.base.flat import as_dtype, unwrapped_name
from thinwire.base.warning import log_warning
from thinwire.local_steps.runtime.agreed_loads import LEARNED
from thinwire.local_steps.worker.site import real_shape
from thinwire.trainers.rank_state import OF_TRAINER, read_state

State = dict[str, Any]


@dataclass(frozen=True)
class Rebuilt:
    """The content of a trainer's checkpoint.

    Args:
        weights: the tensors that were trained, and buffers, by the keys of the model's state.
        optimizers: the state of each optimizer.
        of_trainer: the trainer's own state; see `OF_TRAINER`.
    """

    weights: dict[str, Tensor]
    optimizers: list[State]
    of_trainer: Any


def rebuilt(files: Iterable[Path], model: nn.Module) -> Rebuilt | None:
    """Rebuilds a checkpoint from ranks' files; None unless they hold one worker's complete state.

    Args:
        files: the ranks' state files of one checkpoint that this rank sees.
        model: the trainer's model, which has the frozen weights.

    Raises:
        ValueError: the files do not name the model's parameters, as with several optimizers.
    """
    sites: dict[int, list[Path]] = {}
    for file in files:
        if states := _states_in(file, with_values=False):
            sites.setdefault(states[0]["rank"], []).append(file)
    for of_site in sites.values():
        ranks = [states for file in of_site if (states := _states_in(file, with_values=True))]
        if not ranks:
            continue
        first = ranks[0]
        if len(ranks) < first[0]["settings"].get("shards", 1) or OF_TRAINER not in first[0]:
            continue
        if any("layout" in state for state in first):
            continue  # Layers were frozen during the run, and their weights are not in the anchor.
        try:
            held = io.BytesIO(host.bytes_of(first[0][OF_TRAINER]))
            of_trainer = tensor_file.load(held, with_classes=True)
        except ValueError as error:
            log_warning(
                "damaged-file", "the trainer's state in a rank's file cannot be read: %s", error
            )
            continue
        weights: dict[str, Tensor] = {}
        for of_optimizer in zip(*ranks, strict=True):
            weights |= _weights(of_optimizer, model)
        return Rebuilt(weights, [state["inner"] for state in first], of_trainer)
    return None


def _states_in(file: Path, with_values: bool) -> list[State]:
    """Returns the state of each optimizer in a rank's file; none if it cannot be read."""
    try:
        saved = read_state(file, with_values)
    except (OSError, ValueError) as error:
        log_warning("damaged-file", "%s cannot be read: %s", file, error)
        return []
    return saved if isinstance(saved, list) else [saved]


def _weights(states: Sequence[State], model: nn.Module) -> dict[str, Tensor]:
    """Returns the weights in the states of one site's ranks, for one optimizer."""
    params = {unwrapped_name(name): p for name, p in model.named_parameters()}
    flat: dict[str, Tensor] = {}
    for state in states:
        at, anchor = 0, state["mem"].get("master/x", state["anchor"])
        for saved, _, _, part, *cut in state["tensors"]:
            if part != "parameter":
                continue
            if (name := unwrapped_name(saved)) not in params:
                raise ValueError(f"the model has no parameter {name!r}")
            size = math.prod(real_shape(params[name]))
            low, high = map(int, cut[0].split()[1].split(":")) if cut else (0, size)
            flat.setdefault(name, host.zeros(size))[low:high] = anchor[at : at + high - low]
            at += high - low
    found = {
        id(params[n]): as_dtype(t, params[n].dtype).view(params[n].shape) for n, t in flat.items()
    }
    learned, buffers = states[0].get(LEARNED, {}), dict(model.named_buffers())
    own = dict(zip(learned.get("buffer_names", ()), learned.get("buffers", ()), strict=True))
    own |= states[0].get("statistics", {}).get("values", {})
    for name, buffer in buffers.items():
        if (value := own.get(unwrapped_name(name))) is not None and value.shape == buffer.shape:
            found[id(buffer)] = value.to(buffer.dtype)
    return {k: found[id(t)] for k, t in model.state_dict(keep_vars=True).items() if id(t) in found}
