"""Turns models and optimizers into the entries of a state, and loads an optimizer from them.

Scripts and `connect` name most entries differently, but `thinwire export` reads these of both:

    model/0/NAME   a tensor of the exported model
    export/0       the files beside the model, the first name of each tied parameter, and whether
                   no parameter is left out
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.flat import unwrapped_name
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.model_files import files_beside
from thinwire.sync.state.spool import copy_out

OF_MACHINE = ("fused", "foreach", "capturable")
"""Optimizer options that choose an implementation, and so are not copied from another machine."""


def select_parameters(
    models: Sequence[nn.Module],
    parameters: Mapping[str, Tensor],
    changing_ids: Container[int],
    with_frozen: bool,
) -> tuple[dict[str, Tensor], list[Any]]:
    """Returns the parameters that a state holds, without copying them, and the `export/` entry.

    Args:
        models: the models that have the parameters.
        parameters: all parameters by name. Only the first name of a tied parameter is selected.
        changing_ids: the ids of the parameters that have changed or may change.
        with_frozen: whether to select the other parameters too, for an export.
    """
    # An export of adapters needs no base model, and a quantized base could not be exported.
    with_frozen &= not any(hasattr(model, "peft_config") for model in models)
    selected: dict[str, Tensor] = {}
    first_names: dict[int, str] = {}
    tied: dict[str, str] = {}
    is_whole = True
    for name, p in parameters.items():
        is_exported = with_frozen and type(p) is nn.Parameter and not p.is_meta
        if not (is_exported or id(p) in changing_ids):
            is_whole = False
        elif (first_name := first_names.setdefault(id(p), name)) != name:
            tied[unwrapped_name(name)] = unwrapped_name(first_name)
        else:
            selected[name] = p.detach()
    files = files_beside(models[0]) if len(models) == 1 else {}
    return selected, [files, tied, is_whole]


def entries_under(entries: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    """Returns the entries whose names begin with `prefix`, keyed by the rest of their names."""
    return {name.removeprefix(prefix): v for name, v in entries.items() if name.startswith(prefix)}


def load_optimizer(
    optimizer: Optimizer, states: Mapping[Any, Any], rest: Mapping[str, Any], casts: bool
) -> None:
    """Loads a copy of another machine's optimizer state.

    Args:
        optimizer: this machine's optimizer.
        states: each parameter's state, by the parameter's index as a number or a string.
        rest: the other items of the sender's `state_dict`.
        casts: whether the sender's weights have another dtype. The state is then cast to the dtype
            of this machine's weights.
    """
    rest = deepcopy(rest)
    for group, sent in zip(optimizer.param_groups, rest.get("param_groups", ()), strict=False):
        sent.update({key: group[key] for key in OF_MACHINE if key in group})
    if states:
        optimizer.state.clear()  # There may be no room for the old state beside the new one.
    states = {int(index): copy_out(state) for index, state in states.items()}
    optimizer.load_state_dict({**rest, "state": states})
    # torch casts all state to its parameter's dtype, but some optimizers keep a wider one.
    for index, p in enumerate(params_of(optimizer)):
        state = optimizer.state.get(p)
        if not isinstance(state, dict):
            continue
        for key, sent in states.get(index, {}).items():
            current = state.get(key)
            if not (isinstance(sent, Tensor) and isinstance(current, Tensor)):
                continue
            if current.dtype != sent.dtype and not (casts and sent.is_floating_point()):
                state[key] = sent.to(current.device)


def set_option(group: dict[str, Any], key: str, value: Any) -> None:
    """Sets an option of a parameter group. A tensor keeps its address, for CUDA graphs."""
    if isinstance(current := group.get(key), Tensor):
        current.copy_(torch.as_tensor(value, dtype=current.dtype, device=current.device))
    else:
        group[key] = value
