"""Workers on a quadratic whose optimum a few local steps reach: where a gain can run away."""

from __future__ import annotations

import torch
from torch import nn

import thinwire as tw

SIDE = 32


class Quadratic(nn.Module):
    """A matrix that is evened out, and a vector that is not; curvatures range from 1/4 to 1."""

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        self.matrix = nn.Parameter(torch.zeros(SIDE, SIDE, dtype=dtype))
        self.vector = nn.Parameter(torch.zeros(SIDE, dtype=dtype))
        draws = torch.Generator().manual_seed(0)
        self.optima = [0.1 * torch.randn(p.shape, generator=draws) for p in self.parameters()]

    def set_gradients(self, worker: int, step: int) -> None:
        draws = torch.Generator().manual_seed(1000 * step + worker)
        for p, best in zip(self.parameters(), self.optima, strict=True):
            error = p.detach() - best + 0.002 * torch.randn(p.shape, generator=draws)
            p.grad = (
                (error * torch.linspace(0.25, 1, SIDE)).to(p.dtype) if p.requires_grad else None
            )

    def loss(self) -> float:
        """Returns the squared error of the saved model; 1 at the start."""
        pairs = zip(self.state_dict().values(), self.optima, strict=True)
        return max(float((p - best).square().sum() / best.square().sum()) for p, best in pairs)


OPTIMIZERS = {
    "exact": lambda params: torch.optim.SGD(params, 1.0),
    "momentum": lambda params: torch.optim.SGD(params, 0.05, momentum=0.9),
    "adam": lambda params: torch.optim.Adam(params, 0.01, fused=True),
    "too fast": lambda params: torch.optim.SGD(params, 2.2),
}


class Cluster:
    """N workers of so many ranks each, in lock-step."""

    def __init__(self, inner: str, N: int = 2, shards: int = 1, dtype=torch.float32, **settings):
        self.seats = [tw.Seat(rank, N, s, shards) for rank in range(N) for s in range(shards)]
        self.models = [Quadratic(dtype) for _ in self.seats]
        self.workers = [
            tw.LocalSGD(model, OPTIMIZERS[inner](model.parameters()), group=seat, **settings)
            for model, seat in zip(self.models, self.seats, strict=True)
        ]
        self.all = tw.LockStep(self.workers)

    def train(self, steps: int) -> Cluster:
        for _ in range(steps):
            for model, seat in zip(self.models, self.seats, strict=True):
                model.set_gradients(seat.rank, self.workers[0].position)
            self.all.step()
        return self

    def held(self) -> torch.Tensor:
        """Returns the parameters, a row for each rank."""
        each = [nn.utils.parameters_to_vector(model.parameters()) for model in self.models]
        return torch.stack(each).detach()

    def load(self, other: Cluster) -> Cluster:
        for own, theirs in zip(
            self.models + self.workers, other.models + other.workers, strict=True
        ):
            own.load_state_dict(theirs.state_dict())
        return self
