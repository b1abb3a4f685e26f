"""The methods that are compared, and the settings each is tuned over."""

from __future__ import annotations

from dataclasses import dataclass, replace

import thinwire as tw

Grid = dict[str, tuple[float, ...]]
PRESETS = {
    "default": tw.qsparse_local_sgd,
    "isoloco": tw.isoloco,
    "sparseloco-preset": tw.sparseloco,
}


@dataclass(frozen=True)
class Method:
    """One method with its settings.

    Args:
        kind: "ddp", "diloco", "sparseloco", "qsparse" or "qprsgd"; or a preset as it comes:
            "default" for `qsparse_local_sgd`, "isoloco", "sparseloco-preset".
        H: local steps per round.
        lr: the inner optimizer's peak.
        density: kept fraction, where messages are sparse.
        decay: what a round leaves of the residual.
        outer_lr: of the outer step.
        momentum: of the outer step, Nesterov's.
        dense: first steps taken with the exact mean gradient, at 4 d bytes each.
        inner: "AdamW", or "Muon" for the hidden matrices beside AdamW.
        beta: the inner optimizer's momentum.
    """

    kind: str
    H: int = 1
    lr: float = 3e-3
    density: float = 1.0
    decay: float = 1.0
    outer_lr: float = 1.0
    momentum: float = 0.0
    dense: int = 0
    inner: str = "AdamW"
    beta: float = 0.9

    @property
    def name(self) -> str:
        """What a reader sees."""
        if self.kind in PRESETS:
            return f"{PRESETS[self.kind].__name__}(H={self.H})"
        names = {"ddp": "DDP", "diloco": "DiLoCo", "sparseloco": "SparseLoCo", "qsparse": "Qsparse"}
        name = names.get(self.kind, "QPRSGD")
        if self.kind == "ddp":
            return name
        kept = f" {100 * self.density:g} %" if self.density < 1 else ""
        return f"{name}{kept}, H={self.H}"

    @property
    def preset(self) -> tw.Preset:
        """The arguments of `LocalSGD`."""
        if self.kind == "isoloco":
            return tw.isoloco(self.H, self.outer_lr)
        lr, momentum = self.outer_lr, self.momentum
        outer = tw.Nesterov(lr, momentum) if momentum else tw.Average(lr)
        compressor, exchange = self.parts
        return tw.Preset(H=self.H, compressor=compressor, exchange=exchange, outer=outer)

    @property
    def parts(self) -> tuple[tw.Compressor, tw.Exchange]:
        """The compressor and the exchange."""
        if self.kind in ("ddp", "diloco"):
            return tw.Identity(), tw.Gather(tw.NoFeedback())
        if self.kind == "sparseloco":
            # Chunks of 4096 and two bits a value, as it has them.
            kept = tw.TopK(density=self.density, scope="chunk")
            return kept >> tw.TwoLevel(), tw.Gather(tw.Feedback(self.decay))
        if self.kind == "qsparse":
            return tw.TopK(density=self.density) >> tw.Sign(), tw.Gather(tw.Feedback(self.decay))
        preset = PRESETS.get(self.kind, tw.qprsgd_ring)()
        return preset["compressor"], preset["exchange"]


METHODS = {
    "ddp": Method("ddp"),
    "diloco-h4": Method("diloco", H=4, outer_lr=0.7, momentum=0.6),
    "diloco-h15": Method("diloco", H=15, outer_lr=0.7, momentum=0.9),
    "sparseloco-h4": Method("sparseloco", H=4, density=0.03, decay=0.95),
    "sparseloco-h15": Method("sparseloco", H=15, density=0.03, decay=0.95),
    "qsparse-h4": Method("qsparse", H=4, density=0.03),
    "qsparse-h15": Method("qsparse", H=15, density=0.03),
    "qsparse-h4-wide": Method("qsparse", H=4, lr=4e-3, density=0.125, decay=0.95, dense=2),
    "qprsgd-h5": Method("qprsgd", H=5),
    "default-h4": Method("default", H=4, lr=4e-3),
}
"""What is compared, as it stands before it is tuned. The wide one is not: it is what tuning chose
where it might send a hundredth of DDP's bytes, 12.5 % of entries among its choices."""

_LR = (2e-3, 4e-3, 8e-3)
GRIDS: dict[str, Grid] = {
    "ddp": {"lr": (1e-3, 2e-3, 4e-3, 8e-3)},
    "diloco": {"lr": _LR, "outer_lr": (0.7, 1.0), "momentum": (0.0, 0.6, 0.9)},
    "sparseloco": {
        "lr": _LR, "density": (0.03, 0.0625), "decay": (0.9, 0.95, 1.0), "outer_lr": (0.8, 1.0),
        "dense": (0, 1),
    },
    "qsparse": {
        "lr": _LR, "density": (0.03, 0.0625), "decay": (0.95, 1.0), "outer_lr": (0.8, 1.0),
        "dense": (0, 1),
    },
    "qprsgd": {"lr": _LR},
    "default": {},  # It takes the step size that tuning chose for the other sparse methods.
}  # fmt: skip
"""Levers by kind: tuning goes through them in this order, keeping the best so far (one seed).

With any of them a worker's own updates are at most a 200th of its float32 gradients; a dense step
of 1220 is 1 / 1220 of those.
"""


def grid(name: str) -> Grid:
    """Returns the levers of a method."""
    return {} if name.endswith("-wide") else GRIDS[METHODS[name].kind]


def variants(method: Method, lever: str) -> list[Method]:
    """Returns the method at each value of one lever.

    Example:
        >>> [m.lr for m in variants(METHODS["ddp"], "lr")]
        [0.001, 0.002, 0.004, 0.008]
    """
    values = GRIDS[method.kind][lever]
    return [replace(method, **{lever: v}) for v in values]  # type: ignore[arg-type]
