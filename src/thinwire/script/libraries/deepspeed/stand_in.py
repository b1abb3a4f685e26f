"""Provides a proxy for a DeepSpeed engine's optimizer, over the model's own tensors.

Rounds cannot attach to the real optimizer: it holds flat partitions, steps once for each parameter
group, and does not step at all after an overflow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.probe import Behaviour, kinds_of, probe
from thinwire.trainers.patch import replaced

HYPERPARAMETERS = ("lr", "weight_decay")
"""The entries of a parameter group that the proxy copies from the real optimizer."""


class ProxyOptimizer(torch.optim.Optimizer):
    """Mirrors the real optimizer's hyperparameters and behaviour, and steps once per engine step.

    Args:
        real: the optimizer that DeepSpeed's optimizer wraps.
        groups: the model's tensors for each parameter group of the real optimizer.
        device: the device on which the real optimizer computes.

    Attributes:
        stands_for: the measured behaviour of the real optimizer.

    Raises:
        ConfigError: the real optimizer keeps its own copy of the weights in its state.
    """

    def __init__(
        self, real: torch.optim.Optimizer, groups: Sequence[Sequence[Tensor]], device: torch.device
    ) -> None:
        super().__init__([{"params": list(params)} for params in groups], {})
        # A closure hides the groups, since rounds search an optimizer's attributes for weights.
        self._real_groups: Callable[[], list[dict[str, Any]]] = lambda: real.param_groups
        self.copy_hyperparameters()
        behaviour = _probe_behaviour(real, device)
        if any(behaviour.moves.values()):
            raise ConfigError(
                f"{type(real).__name__} keeps weights of its own, which rounds cannot move inside "
                "DeepSpeed. Use another optimizer, such as AdamW, or DDP in place of DeepSpeed"
            )
        decayed_groups = {group for group, _ in behaviour.decays}
        decays = frozenset(kind for kind in kinds_of(self) if kind[0] in decayed_groups)
        self.stands_for = replace(behaviour, decays=decays)

    def copy_hyperparameters(self) -> None:
        """Copies the learning rates and weight decays that the script or its scheduler has set."""
        for proxy, real in zip(self.param_groups, self._real_groups(), strict=True):
            proxy.update({name: real[name] for name in HYPERPARAMETERS if name in real})

    def step(self, *, real_step: Callable[[], None]) -> None:  # type: ignore[override]
        """Takes the engine's step at this optimizer's learning rates, which rounds may have set."""
        pairs = zip(self.param_groups, self._real_groups(), strict=True)
        overrides = [(real, proxy["lr"], real["lr"]) for proxy, real in pairs if "lr" in real]
        for group, proxy_lr, _ in overrides:
            group["lr"] = proxy_lr
        try:
            real_step()
        finally:
            for group, _, original_lr in overrides:
                group["lr"] = original_lr


def _probe_behaviour(real: Any, device: torch.device) -> Behaviour:
    """Probes how the real optimizer behaves."""
    # ZeRO-3 leaves the parameter groups empty between its steps, so they need dummy parameters.
    dummies = [{**g, "params": [nn.Parameter(host.zeros(8).to(device))]} for g in real.param_groups]
    if type(real).__name__ in ("FusedAdam", "DeepSpeedCPUAdam"):
        # The probe's small copy of such an optimizer would share the state that its kernels keep.
        # torch's Adam and AdamW have the same update rule, so one of them is probed instead.
        cls = torch.optim.AdamW if real.adam_w_mode else torch.optim.Adam
        return probe(cls([{key: g[key] for key in ("params", "betas", "eps")} for g in dummies]))
    groups = [
        group if group["params"] else dummy
        for group, dummy in zip(real.param_groups, dummies, strict=True)
    ]
    with replaced(real, "param_groups", groups):
        return probe(real)
