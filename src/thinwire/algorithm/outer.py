"""Outer steps, which move the global model (the anchor) along the mean update (the direction)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from glob import escape
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from thinwire.algorithm.default_method import step_size
from thinwire.algorithm.default_method.matrices import (
    MIN_SIDE,
    TILE,
    is_narrow,
    is_plain,
    split_into_tiles,
)
from thinwire.algorithm.default_method.rule import PARTS
from thinwire.base import host
from thinwire.base.arguments import in_range, of_kind, whole
from thinwire.base.flat import Spans, unwrapped_name
from thinwire.base.value import Value
from thinwire.errors import ConfigError
from thinwire.kernels.polar import flatten_spectrum

OuterState = dict[str, Tensor]


class Outer(Value, ABC):
    """The rule by which the anchor moves along the mean update, as a pure pair (init, step).

    Attributes:
        by_pieces: whether the class defines `step_in_place`.
        shapes: whether it has a `shape_direction`, which needs whole tensors.
    """

    by_pieces: ClassVar[bool] = False
    shapes: ClassVar[bool] = False

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        # Not inherited, just as `__hash__` is not inherited past an `__eq__`. Otherwise a subclass
        # that overrides only `step` would silently train with its parent's rule.
        cls.by_pieces = "step_in_place" in vars(cls)
        cls.shapes = cls.shape_direction is not Outer.shape_direction

    @abstractmethod
    def init(self, anchor: Tensor) -> OuterState:
        """Returns the state before the first round.

        Args:
            anchor: (d,) float32.
        """

    @abstractmethod
    def step(
        self, anchor: Tensor, direction: Tensor, state: OuterState
    ) -> tuple[Tensor, OuterState]:
        """Returns the new anchor and the new state.

        Args:
            anchor: (d,) float32.
            direction: (d,) float32, the mean pseudo-gradient, in parameter units.
            state: the state that `init` or the last step returned.
        """

    def for_model(self, model: nn.Module) -> Outer:
        """Returns this step with its settings completed from the model's layers."""
        return self

    def shape_direction(self, direction: Tensor, spans: Spans) -> None:
        """Transforms the mean update of whole tensors in place before the step; a no-op by default.

        Args:
            direction: (spans.d,) float32.
            spans: the names and shapes of the direction's tensors, or of this rank's shards.
        """

    def step_in_place(self, anchor: Tensor, direction: Tensor, state: OuterState) -> None:
        """Does the same as `step` for a piece of the model, and overwrites all three arguments.

        A class that defines this method needs no model-sized temporary vector in a round. Any other
        class gets whole vectors in `step`, even if its parent class defines this method.
        """
        raise NotImplementedError(f"{self!r} steps whole vectors only")


@dataclass(frozen=True, repr=False)
class Average(Outer):
    """Applies the mean update as it is: anchor = anchor - lr direction, with lr = 1.

    Args:
        lr: the outer learning rate.

    Example:
        >>> Average().step(torch.tensor([1.0]), torch.tensor([0.25]), {})
        (tensor([0.7500]), {})

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 1, line 19.
    """

    lr: float = 1.0

    def __post_init__(self) -> None:
        in_range(self, "lr", self.lr, 0.0, 1e6)

    def init(self, anchor: Tensor) -> OuterState:
        return {}

    def step(
        self, anchor: Tensor, direction: Tensor, state: OuterState
    ) -> tuple[Tensor, OuterState]:
        moved = direction if self.lr == 1 else direction * host.float_(self.lr)
        return torch.sub(anchor, moved, out=host.like(anchor)), state

    def step_in_place(self, anchor: Tensor, direction: Tensor, state: OuterState) -> None:
        anchor.sub_(direction if self.lr == 1 else direction.mul_(host.float_(self.lr)))


@dataclass(frozen=True, repr=False)
class Evened(Outer):
    """The default method: each worker orthogonalizes and scales its update, and then compresses it.

    N workers with an Nth of the batch each then move about as far along their optimizer's updates
    as one machine does, so keep your learning rate. The anchor moves by the plain mean.

    The update of each hidden matrix gets a perpendicular part that lengthens its weak directions.
    Vectors, embeddings and narrow matrices do not; `Isotropic` says which matrices are narrow.
    Experts that are stacked in one tensor count as one matrix each. All updates are multiplied by
    the outer step size; see `gains`. Decoupled weight decay stays unchanged, and so does the update
    of a run with a single worker.

    thinwire tests the optimizer on a small copy of the model. If its steps depend on the weights'
    values, as Prodigy's do, the plain mean is used instead, and the log says so.

    A tensor's step size is damped while the tensor oscillates, and a worker trains ahead of the
    anchor by a part of its unsent update. That keeps the rounds stable; see
    docs/concepts/local-steps.md. If a run diverges nevertheless, the log says so, and no further
    update is orthogonalized or lengthened.

    Memory: 2 bytes per parameter during a round.

    Args:
        plain: name patterns of further tensors that are not orthogonalized, such as ("*head*",).
            `LocalSGD` adds a module's embeddings, but cannot find them among bare parameters.
        without: the parts to switch off, for an ablation, such as ("lookahead", "damping");
            docs/concepts/local-steps.md lists them.

    Example:
        >>> Evened().gains(N=16, adaptive=True, turn=100)
        (2.0, 2.0)

    Source: IsoLoCo (arXiv 2607.03011).
    Differs: IsoLoCo orthogonalizes the mean, which would amplify the noise of compression, and
        tunes an outer learning rate.
    """

    plain: tuple[str, ...] = ()
    without: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _check_patterns(self, self.plain)
        of_kind(self, "without", self.without, tuple)
        for part in self.without:
            if part not in PARTS:
                raise ConfigError(
                    f"without={part!r}: the default method has no such part. Choose from "
                    f"{', '.join(PARTS)}"
                )
        # Sorted, since ranks compare their settings and the order is irrelevant.
        object.__setattr__(self, "without", tuple(sorted({*self.without})))

    def for_model(self, model: nn.Module) -> Outer:
        return replace(self, plain=_with_embeddings(self.plain, model))

    def gains(self, N: int, adaptive: bool, turn: int) -> tuple[float, float]:
        """Returns the outer step sizes of hidden matrices and of other tensors, which are equal.

        Args:
            N: the number of workers.
            adaptive: whether the inner optimizer normalizes its steps.
            turn: the number of rounds that these tensors have completed.
        """
        gain = step_size.warmed_up(step_size.for_workers(N, adaptive), turn)
        return gain, gain

    def init(self, anchor: Tensor) -> OuterState:
        return {}

    def step(
        self, anchor: Tensor, direction: Tensor, state: OuterState
    ) -> tuple[Tensor, OuterState]:
        return torch.sub(anchor, direction, out=host.like(anchor)), state

    def step_in_place(self, anchor: Tensor, direction: Tensor, state: OuterState) -> None:
        anchor.sub_(direction)


@dataclass(frozen=True, repr=False)
class Isotropic(Outer):
    """Sets each hidden matrix update's singular values to their mean, then steps by `lr`.

    Averaging after local steps shrinks the directions in which workers disagree; orthogonalizing
    the mean update restores them. This sends no extra bytes and keeps no state, and replicas stay
    bit-identical on all devices. `Evened` needs no tuned rate, and is much cheaper on a GPU.

    A convolution counts as a matrix with one row for each output channel. Vectors, embeddings and
    an output layer with an embedding's shape are not orthogonalized, and step by `plain_lr`. A
    narrow matrix, with a side under 32 or one side over 16 times the other, takes the mean update
    unchanged. Most adapters are narrow, and train as with `Average`. Each rank of a sharded replica
    orthogonalizes its own rows, so the result depends on the number of ranks.

    Args:
        lr: the outer learning rate of hidden matrices.
        plain_lr: the outer learning rate of vectors and embeddings; by default `lr`.
        tile: matrices are orthogonalized in tiles of at most `tile` by 4 `tile` elements. The work
            per element grows with the tile size.
        plain: name patterns of further tensors that are not orthogonalized, such as ("*head*",).
            `LocalSGD` adds a module's embeddings, but cannot find them among bare parameters.

    Example:
        >>> from thinwire.base.flat import Spans
        >>> direction = torch.ones(3)
        >>> Isotropic(plain_lr=2.0).shape_direction(direction, Spans.of(3))
        >>> direction
        tensor([2., 2., 2.])

    Source: IsoLoCo (arXiv 2607.03011).
    Differs: five Newton-Schulz steps on rounded factors take the place of an exact decomposition.
    """

    lr: float = 2.5
    plain_lr: float | None = None
    tile: int = TILE
    plain: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        in_range(self, "lr", self.lr, 0.0, 1e6)
        if self.plain_lr is not None:
            in_range(self, "plain_lr", self.plain_lr, 0.0, 1e6)
        whole(self, "tile", self.tile, MIN_SIDE, 1 << 14)
        _check_patterns(self, self.plain)

    def for_model(self, model: nn.Module) -> Outer:
        return replace(self, plain=_with_embeddings(self.plain, model))

    def init(self, anchor: Tensor) -> OuterState:
        return {}

    def shape_direction(self, direction: Tensor, spans: Spans) -> None:
        for t, piece in enumerate(torch.split(direction, list(spans.sizes))):
            if is_plain(spans, t, self.plain):
                piece.mul_(host.float_(self.lr if self.plain_lr is None else self.plain_lr))
            elif len(piece) and not is_narrow(spans, t):
                for tile in split_into_tiles(piece.view(spans.shapes[t][0], -1), self.tile):
                    flatten_spectrum(tile)
                piece.mul_(host.float_(self.lr))

    def step(
        self, anchor: Tensor, direction: Tensor, state: OuterState
    ) -> tuple[Tensor, OuterState]:
        """Subtracts a direction that `shape_direction` has made."""
        return torch.sub(anchor, direction, out=host.like(anchor)), state

    def step_in_place(self, anchor: Tensor, direction: Tensor, state: OuterState) -> None:
        anchor.sub_(direction)


def _check_patterns(owner: Outer, plain: tuple[str, ...]) -> None:
    of_kind(owner, "plain", plain, tuple)
    for pattern in plain:
        of_kind(owner, "each of plain", pattern, str)


def _with_embeddings(plain: tuple[str, ...], model: nn.Module) -> tuple[str, ...]:
    """Adds the names of the model's embeddings, and of an output layer of the same shape."""
    tables = [m.weight for m in model.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag)]
    last = [p for p in model.parameters() if p.dim() == 2][-1:]
    tables += [p for p in last if any(p.shape == table.shape for table in tables)]
    ids = {id(p) for p in tables if p.requires_grad}
    names = [escape(unwrapped_name(n)) for n, p in model.named_parameters() if id(p) in ids]
    return tuple(dict.fromkeys((*plain, *names)))


def check_on_master(owner: object, outer: Outer) -> None:
    """Raises a ConfigError unless a master or a hub can take this step at every update."""
    of_kind(owner, "outer", outer, Outer)
    if outer.shapes or isinstance(outer, Evened):
        raise ConfigError(
            f"{type(owner).__name__} takes an outer step for each single update, but {outer!r} "
            "needs the mean of all workers' updates: use it in a process group, an elastic group "
            "or a bucket"
        )


@dataclass(frozen=True, repr=False)
class Adopt(Outer):
    """Takes the received vector as the new anchor, because a master or hub took the outer step.

    Example:
        >>> Adopt().step(torch.tensor([1.0]), torch.tensor([0.25]), {})
        (tensor([0.2500]), {})
    """

    def init(self, anchor: Tensor) -> OuterState:
        return {}

    def step(
        self, anchor: Tensor, direction: Tensor, state: OuterState
    ) -> tuple[Tensor, OuterState]:
        return direction, state

    def step_in_place(self, anchor: Tensor, direction: Tensor, state: OuterState) -> None:
        anchor.copy_(direction)


@dataclass(frozen=True, repr=False)
class Nesterov(Outer):
    """Takes a Nesterov momentum step: b = mu b + direction; anchor -= lr (direction + mu b).

    Args:
        lr: the outer learning rate.
        momentum: mu.

    Example:
        >>> outer = Nesterov(lr=0.5, momentum=0.5)
        >>> anchor = torch.tensor([1.0])
        >>> outer.step(anchor, torch.tensor([1.0]), outer.init(anchor))[0]
        tensor([0.2500])

    Source: the outer optimizer of DiLoCo (arXiv 2311.08105); the same as `torch.optim.SGD` with
        `nesterov=True` on the mean pseudo-gradient.
    """

    lr: float = 0.7
    momentum: float = 0.9

    def __post_init__(self) -> None:
        in_range(self, "lr", self.lr, 0.0, 1e6)
        in_range(self, "momentum", self.momentum, 0.0, 1.0)

    def init(self, anchor: Tensor) -> OuterState:
        return {"momentum": torch.zeros_like(anchor)}

    def step(
        self, anchor: Tensor, direction: Tensor, state: OuterState
    ) -> tuple[Tensor, OuterState]:
        b = self.momentum * state["momentum"] + direction
        return anchor - self.lr * (direction + self.momentum * b), {"momentum": b}

    def step_in_place(self, anchor: Tensor, direction: Tensor, state: OuterState) -> None:
        b = state["momentum"].mul_(self.momentum).add_(direction)
        direction += torch.mul(b, self.momentum, out=host.like(b))
        anchor.sub_(direction.mul_(self.lr))


@dataclass(frozen=True, repr=False)
class DelayedNesterov(Outer):
    """Nesterov for a hub that steps at every update: the momentum moves only every `every` updates.

    anchor -= lr direction. Every n-th time, b = mu b + (sum of the n directions), and also
    anchor -= lr mu b. Plain Nesterov would apply its momentum at each stale, small update.

    Args:
        lr: the outer learning rate.
        momentum: mu.
        every: n, the number of updates between two momentum steps; the paper uses N.

    Example:
        >>> outer = DelayedNesterov(lr=1.0, momentum=0.5, every=2)
        >>> anchor, state = torch.tensor([4.0]), outer.init(torch.tensor([4.0]))
        >>> for _ in range(2):
        ...     anchor, state = outer.step(anchor, torch.tensor([1.0]), state)
        >>> anchor
        tensor([1.])

    Source: Asynchronous Local-SGD (arXiv 2401.09135), delayed Nesterov with c = 0.
    """

    lr: float = 0.7
    momentum: float = 0.9
    every: int = 8

    def __post_init__(self) -> None:
        in_range(self, "lr", self.lr, 0.0, 1e6)
        in_range(self, "momentum", self.momentum, 0.0, 1.0)
        whole(self, "every", self.every, 1, 1 << 20)

    def init(self, anchor: Tensor) -> OuterState:
        zero = torch.zeros_like(anchor)
        return {"momentum": zero, "gathered": zero, "count": host.ints([0])}

    def step(
        self, anchor: Tensor, direction: Tensor, state: OuterState
    ) -> tuple[Tensor, OuterState]:
        b, gathered, count = state["momentum"], state["gathered"] + direction, state["count"] + 1
        if int(count) < self.every:
            return anchor - self.lr * direction, {
                "momentum": b, "gathered": gathered, "count": count,
            }  # fmt: skip
        b = self.momentum * b + gathered
        zero = torch.zeros_like(anchor)
        after = anchor - self.lr * (direction + self.momentum * b)
        return after, {"momentum": b, "gathered": zero, "count": host.ints([0])}
