"""The models of the suite's other jobs. Each one's forward pass returns its training loss."""

from __future__ import annotations

import math
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.functional import cross_entropy, mse_loss, softplus

from bench.suite.job_data import normal


class Model(nn.Module):
    """A model with its losses."""

    def score(self, *rows: Tensor) -> Tensor:
        """Returns the loss by which held-out data judge it."""
        return self(*rows)

    def parts(self) -> list[nn.Module]:
        """Returns the modules that each have an optimizer."""
        return [self]

    def loss_of(self, part: int, *rows: Tensor) -> Tensor:
        """Returns the training loss of one of the `parts`."""
        return self(*rows)


def mlp(*widths: int, activation: type[nn.Module] = nn.ReLU) -> nn.Sequential:
    layers = [layer for a, b in pairwise(widths) for layer in (nn.Linear(a, b), activation())]
    return nn.Sequential(*layers[:-1])


def table(rows: int, width: int, std: float) -> nn.Embedding:
    return nn.Embedding.from_pretrained(std * torch.randn(rows, width), freeze=False)


class Supervised(Model):
    """A regression or a classifier, by the type of its targets."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        loss = mse_loss if y.is_floating_point() else cross_entropy
        return loss(self.network(x), y)


def perceptron(*widths: int, activation: type[nn.Module] = nn.ReLU) -> Model:
    return Supervised(mlp(*widths, activation=activation))


def convnet() -> Model:
    layers: list[nn.Module] = [nn.Unflatten(1, (1, 14, 14))]
    for a, b in pairwise((1, 16, 32)):
        layers += [nn.Conv2d(a, b, 3, 2, bias=False), nn.BatchNorm2d(b), nn.ReLU()]
    return Supervised(nn.Sequential(*layers, nn.Flatten(), nn.Linear(128, 10)))


class Sine(nn.Module):
    """A SIREN's activation."""

    def forward(self, x: Tensor) -> Tensor:
        return (30 * x).sin()


def siren() -> Model:
    network = mlp(2, 64, 64, 64, 1, activation=Sine)
    for n, layer in enumerate(network[::2]):
        bound = math.sqrt(6 / 64) / 30 if n else 0.5
        nn.init.uniform_(layer.weight, -bound, bound)
    return Supervised(network)


class PINN(Model):
    """Solves Poisson's equation on an interval, and is scored against the exact solution."""

    def __init__(self) -> None:
        super().__init__()
        self.network = mlp(1, 32, 32, 1, activation=nn.Tanh)

    def solution(self, x: Tensor) -> Tensor:
        return self.network(x) * (1 - x**2)

    def forward(self, x: Tensor, u: Tensor) -> Tensor:
        x = x.clone().requires_grad_()
        (slope,) = torch.autograd.grad(self.solution(x).sum(), x, create_graph=True)
        (curvature,) = torch.autograd.grad(slope.sum(), x, create_graph=True)
        return mse_loss(curvature, -4 * math.pi**2 * u)

    def score(self, x: Tensor, u: Tensor) -> Tensor:
        return mse_loss(self.solution(x), u)


class Factors(Model):
    """Predicts a rating from a row of each of two tables."""

    def __init__(self) -> None:
        super().__init__()
        self.users = table(300, 8, 0.1)
        self.items = table(300, 8, 0.1)

    def forward(self, user: Tensor, item: Tensor, y: Tensor) -> Tensor:
        return mse_loss((self.users(user) * self.items(item)).sum(1), y)


class VAE(Model):
    """A variational autoencoder of digits."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = mlp(196, 64, 16)
        self.decoder = mlp(8, 64, 196)

    def forward(self, x: Tensor, _: Tensor) -> Tensor:
        mean, logvar = self.encoder(x).chunk(2, 1)
        logits = self.decoder(mean + (logvar / 2).exp() * torch.randn_like(mean))
        error = functional.binary_cross_entropy_with_logits(logits, x, reduction="sum")
        divergence = (mean**2 + logvar.exp() - logvar - 1).sum() / 2
        return (error + divergence) / len(x)


class Diffusion(Model):
    """Predicts the noise in the middle of a digit."""

    def __init__(self) -> None:
        super().__init__()
        self.network = mlp(72, 96, 96, 64, activation=nn.SiLU)

    def forward(self, x: Tensor, _: Tensor) -> Tensor:
        x = 2 * x.view(-1, 14, 14)[:, 3:11, 3:11].flatten(1) - 1
        t = torch.rand(len(x), 1) * math.pi / 2
        noise = torch.randn_like(x)
        inputs = torch.cat([t.cos() * x + t.sin() * noise, (t * torch.arange(1, 9)).cos()], 1)
        return mse_loss(self.network(inputs), noise)


class GAN(Model):
    """Is scored by the sliced Wasserstein distance of its images from real ones."""

    def __init__(self) -> None:
        super().__init__()
        self.critic = mlp(196, 64, 1, activation=nn.LeakyReLU)
        self.generator = mlp(16, 64, 196)

    def forward(self, count: int) -> Tensor:
        return self.generator(torch.randn(count, 16)).sigmoid()

    def parts(self) -> list[nn.Module]:
        return [self.critic, self.generator]

    def loss_of(self, part: int, x: Tensor, _: Tensor) -> Tensor:
        fake = self(len(x))
        if part == 1:
            return softplus(-self.critic(fake)).mean()
        return softplus(-self.critic(x)).mean() + softplus(self.critic(fake.detach())).mean()

    def score(self, x: Tensor, _: Tensor) -> Tensor:
        directions = normal(5, 196, 256) / 14
        fake, real = ((each @ directions).sort(0).values for each in (self(len(x)), x))
        return mse_loss(fake, real).sqrt()


class Contrastive(Model):
    """Matches the upper halves of a batch's images with their lower halves."""

    def __init__(self) -> None:
        super().__init__()
        self.upper = mlp(98, 64, 32)
        self.lower = mlp(98, 64, 32)
        self.scale = nn.Parameter(torch.tensor(2.66))

    def forward(self, x: Tensor, _: Tensor) -> Tensor:
        upper = functional.normalize(self.upper(x[:, :98]))
        lower = functional.normalize(self.lower(x[:, 98:]))
        logits = upper @ lower.T * self.scale.exp()
        own = torch.arange(len(x))
        return (cross_entropy(logits, own) + cross_entropy(logits.T, own)) / 2

    def score(self, x: Tensor, y: Tensor) -> Tensor:
        return torch.stack([self(some, y) for some in x.split(100)]).mean()


class LSTM(Model):
    """Reads a sequence, and predicts one number."""

    def __init__(self) -> None:
        super().__init__()
        self.cell = nn.LSTM(2, 32, batch_first=True)
        self.head = nn.Linear(32, 1)

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        states, _ = self.cell(x)
        return mse_loss(self.head(states[:, -1]), y)


class GNN(Model):
    """Three layers of message passing."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(width, 32) for width in (8, 64, 64))
        self.head = nn.Linear(32, 1)

    def forward(self, adjacency: Tensor, x: Tensor, y: Tensor) -> Tensor:
        for layer in self.layers:
            x = layer(torch.cat([x, adjacency @ x], 2)).relu()
        return mse_loss(self.head(x), y)


class Regularized(Model):
    """Trains on an error plus a penalty, and is scored by the error alone."""

    def error_and_penalty(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        raise NotImplementedError

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        error, penalty = self.error_and_penalty(x, y)
        return error + penalty

    def score(self, x: Tensor, y: Tensor) -> Tensor:
        return self.error_and_penalty(x, y)[0]


class Experts(Regularized):
    """A mixture of four experts, of which a router chooses one."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(32, 4)
        self.up = nn.Parameter(torch.randn(4, 32, 32) / 8)
        self.down = nn.Parameter(torch.randn(4, 32, 8) / 8)

    def error_and_penalty(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        shares = self.router(x).softmax(1)
        gate, chosen = shares.max(1)
        outputs = ((x @ self.up).relu() @ self.down)[chosen, torch.arange(len(x))]
        load = functional.one_hot(chosen, 4).float().mean(0)
        return mse_loss(outputs * gate[:, None], y), 0.04 * (load * shares.mean(0)).sum()


class VQVAE(Regularized):
    """An autoencoder with a codebook."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = mlp(196, 64, 32)
        self.codebook = table(32, 8, 0.03)
        self.decoder = mlp(32, 64, 196)

    def error_and_penalty(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        z = self.encoder(x).view(-1, 8)
        code = self.codebook(torch.cdist(z.detach(), self.codebook.weight.detach()).argmin(1))
        decoded = self.decoder((z + (code - z).detach()).view(len(x), -1))
        return mse_loss(decoded, x), mse_loss(code, z.detach()) + mse_loss(z, code.detach()) / 4
