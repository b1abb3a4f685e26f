"""An optimizer over a model's own tensors, which stands for that of a DeepSpeed engine.

The real one holds flat partitions, steps once for each group, and not at all after an overflow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.errors import ConfigError
from thinwire.replica.probe import Behaviour, kinds_of, probe
from thinwire.trainers.patch import replaced

RATES = ("lr", "weight_decay")


class StandIn(torch.optim.Optimizer):
    """Has the real optimizer's rates and behaviour, and takes one step for each of the engine's.

    Args:
        real: the optimizer inside DeepSpeed's.
        groups: for each of its groups, the model's tensors.
        device: where the real optimizer computes.

    Attributes:
        stands_for: what the real optimizer does.

    Raises:
        ConfigError: it keeps weights of its own.
    """

    def __init__(
        self, real: torch.optim.Optimizer, groups: Sequence[Sequence[Tensor]], device: torch.device
    ) -> None:
        super().__init__([{"params": list(params)} for params in groups], {})
        # In a function, since rounds search an optimizer's attributes for weights.
        self._real_groups: Callable[[], list[dict[str, Any]]] = lambda: real.param_groups
        self.take_rates()
        seen = _measured(real, device)
        if any(seen.moves.values()):
            raise ConfigError(
                f"{type(real).__name__} keeps weights of its own, which rounds cannot move inside "
                "DeepSpeed. Use another optimizer, such as AdamW, or DDP in place of DeepSpeed"
            )
        decayed = {group for group, _ in seen.decays}
        decays = frozenset(kind for kind in kinds_of(self) if kind[0] in decayed)
        self.stands_for = replace(seen, decays=decays)

    def take_rates(self) -> None:
        """Copies the rates that the script or its scheduler has set."""
        for own, real in zip(self.param_groups, self._real_groups(), strict=True):
            own.update({name: real[name] for name in RATES if name in real})

    def step(self, *, real_step: Callable[[], None]) -> None:  # type: ignore[override]
        """Takes the engine's step at this optimizer's learning rates, which rounds may have set."""
        pairs = zip(self.param_groups, self._real_groups(), strict=True)
        rates = [(real, own["lr"], real["lr"]) for own, real in pairs if "lr" in real]
        for group, rate, _ in rates:
            group["lr"] = rate
        try:
            real_step()
        finally:
            for group, _, rate in rates:
                group["lr"] = rate


def _measured(real: Any, device: torch.device) -> Behaviour:
    # Between its steps, ZeRO-3 leaves the groups empty.
    small = [{**g, "params": [nn.Parameter(host.zeros(8).to(device))]} for g in real.param_groups]
    if type(real).__name__ in ("FusedAdam", "DeepSpeedCPUAdam"):
        # A miniature would share the state that their kernels keep. torch's have the same rule.
        kind = torch.optim.AdamW if real.adam_w_mode else torch.optim.Adam
        return probe(kind([{n: g[n] for n in ("params", "betas", "eps")} for g in small]))
    groups = [g if g["params"] else s for g, s in zip(real.param_groups, small, strict=True)]
    with replaced(real, "param_groups", groups):
        return probe(real)
