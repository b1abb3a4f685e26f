"""One small optimizer of each kind that libraries offer, and a classifier to train with them."""

from __future__ import annotations

from functools import cache, partial

import torch
from torch import nn


class Normalized(torch.optim.Optimizer):
    """Of Adam's kind, without any of its names. A subclass says what it does with a step."""

    def __init__(self, params, lr=0.003, **more):
        super().__init__(params, {"lr": lr, **more})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                g, own = p.grad.float(), self.state[p]
                own["n"] = own.get("n", 0) + 1
                square = own.setdefault("square", 0 * g).lerp_(g * g, max(0.01, 1 / own["n"]))
                self.move(p, g / (square.sqrt() + 1e-8), own, group)

    def move(self, p, way, own, group):
        p.sub_(way, alpha=group["lr"] or 0.003)


class Signs(Normalized):
    """As Lion and Muon: its steps do not shrink with the gradient."""

    def move(self, p, way, own, group):
        p.sub_(own.setdefault("mean", 0 * way).lerp_(p.grad, 0.1).sign(), alpha=group["lr"])


class OwnFactor(Normalized):
    """Its decay is not lr x weight_decay."""

    def move(self, p, way, own, group):
        p.sub_(way + group["weight_decay"] * p, alpha=0.003 * group["lr"])


class OwnRate(Normalized):
    """Takes its rate from how far the weights have come, as Prodigy does."""

    def move(self, p, way, own, group):
        far = (p - own.setdefault("first", p.clone())).abs().mean()
        p.sub_(way * (0.002 + 0.02 * far))


class Masters(Normalized):
    def move(self, p, way, own, group):
        p.copy_(own.setdefault("master", p.float().clone()).sub_(way, alpha=group["lr"]))


class ListedMasters(Normalized):
    def __init__(self, params):
        super().__init__(params := list(params))
        self.masters = [p.detach().float().clone() for p in params]

    def move(self, p, way, own, group):
        master = self.masters[[id(q) for q in group["params"]].index(id(p))]
        p.copy_(master.sub_(way, alpha=group["lr"]))


class FlatMasters(Normalized):
    def __init__(self, params):
        super().__init__(params := list(params))
        self.flat = nn.utils.parameters_to_vector(params).detach().float()

    def move(self, p, way, own, group):
        parts = self.flat.split([q.numel() for q in group["params"]])
        master = parts[[id(q) for q in group["params"]].index(id(p))].view(p.shape)
        p.copy_(master.sub_(way, alpha=group["lr"]))


class HiddenMasters(Normalized):
    def move(self, p, way, own, group):
        master = torch.from_numpy(own.setdefault("master", p.float().numpy().copy()))
        p.copy_(master.sub_(way, alpha=group["lr"]))


class ScheduleFree(Normalized):
    def move(self, y, way, own, group):
        z = own.setdefault("z", y.clone())
        x = (y - 0.1 * z) / 0.9
        y.copy_(x.lerp(z.sub_(way, alpha=group["lr"]), 1 / own["n"]).lerp(z, 0.1))

    def eval(self):
        for y, own in self.state.items():
            y.detach().lerp_(own["z"], 1 - 1 / 0.9)

    def train(self):
        for x, own in self.state.items():
            x.detach().lerp_(own["z"], 0.1)


class Lookahead:
    def __init__(self, params):
        self.base, self.slow, self.steps = Normalized(params, 0.006), {}, 0
        self.param_groups = self.base.param_groups

    @torch.no_grad()
    def step(self):
        self.base.step()
        self.steps += 1
        for p in self.param_groups[0]["params"] if self.steps % 4 == 0 else ():
            p.copy_(self.slow.setdefault(p, p.clone()).lerp_(p, 0.5))


class Subclass(torch.optim.AdamW):
    def step(self, closure=None, grad_scaler=None):
        return super().step(closure)


KINDS = {
    "AdamW": partial(torch.optim.AdamW, lr=0.003),
    "SGD": partial(torch.optim.SGD, lr=0.05, momentum=0.9),
    "signs": partial(Signs, lr=0.002),
    "no rate": partial(Normalized, lr=None),
    "own factor": partial(OwnFactor, lr=1.0, weight_decay=0.1),
    "own rate": OwnRate,
    "masters": Masters,
    "listed masters": ListedMasters,
    "flat masters": FlatMasters,
    "schedule-free": partial(ScheduleFree, lr=0.01),
    "lookahead": Lookahead,
    "subclass": partial(Subclass, lr=0.003),
}


@cache
def noise(seed: int, *shape: int) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def classifier() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10))


def loss_of(model: nn.Module, seed: int, size: int = 32) -> torch.Tensor:
    x = noise(seed, size, 32)
    labels = ((x @ noise(1, 32, 24) / 4).tanh() @ noise(2, 24, 10)).argmax(1)
    return nn.functional.cross_entropy(model(x), labels)


@torch.no_grad()
def score(model: nn.Module) -> float:
    loss = float(loss_of(model.eval(), 7, 2000))
    model.train()
    return loss
