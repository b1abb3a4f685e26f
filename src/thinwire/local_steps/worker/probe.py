"""Measures an optimizer's behavior by running its miniature on synthetic gradients.

    with larger gradients          are its steps as large as before?         adaptive
    with vanishing gradients       do its steps continue?                    persists
    with noisy gradients           do all elements move equally far?         takes_signs
    with weight decay              does a step remove lr x weight_decay?     decays
    with little decay, in 16 bits  does rounding cancel the decay?           rounds_decay
    with its own weights moved     does the model follow them?               moves
    with the model moved           are the next steps the same?              doubt

The result does not depend on class names, and is the same on all ranks and after a resume.
"""

from __future__ import annotations

import inspect
from collections.abc import Container, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.log import LOG
from thinwire.base.private_apis.torch import step_without_hooks
from thinwire.local_steps.worker.held import Pairs, are_weights, held_by, like, params_of
from thinwire.local_steps.worker.miniature import isolated, miniature, small_shape
from thinwire.local_steps.worker.site import local

HALF, STEPS = 6, 14
"""Weights are moved after `HALF` steps, when optimizers such as RAdam have warmed up."""
FADED = 28
"""After this many small gradients, little is left of a momentum of 0.95."""
LR, DECAY, GRADIENT = 2.0**-7, 0.5, 2.0**-5
NO_DECAY = 2.0**-20
"""A negligible weight decay. It is not 0, for which optimizers such as LAMB use another rule."""
TOO_LITTLE = torch.finfo(torch.bfloat16).eps / 8 / LR
"""A decay too small to move a bfloat16 weight by itself, which tips the rounding of many steps."""
FOLLOWS = 0.25
"""The model follows other weights if it makes this share of their move by the last step."""
Kind = tuple[int, int]
"""A parameter's group index and number of dimensions; an optimizer treats equal kinds alike."""


@dataclass(frozen=True)
class Behaviour:
    """The measured behavior of an optimizer.

    Args:
        doubt: a clause that says why the optimizer's updates must not be scaled up; "" if they may.
        adaptive: whether the optimizer normalizes its steps, as Adam and Muon do.
        decays: the kinds of parameters that get a decoupled weight decay of lr x weight_decay.
        moves: for each location of its tensors, whether they are weights that rounds must update.
        names: the keys of its state.
        undoes: whether its steps still undo a change of the model; None if that is unknown.
        trails: whether the model follows weights that run ahead, as in schedule-free methods.
        persists: whether its steps stay large when the gradients have become small.
        takes_signs: whether it moves each element by the learning rate, as Lion does.
        rounds_decay: the kinds in `decays` whose decay is rounded to the model's 16 bits before the
            rest of a step, as in torch's unfused AdamW. A small decay then changes no weight.
    """

    doubt: str = ""
    adaptive: bool = False
    decays: frozenset[Kind] = frozenset()
    moves: dict[str, bool] = field(default_factory=dict)
    names: frozenset[Any] = frozenset()
    undoes: bool | None = False
    trails: bool = False
    persists: bool = False
    rounds_decay: frozenset[Kind] = frozenset()
    takes_signs: bool = False


def kinds_of(inner: torch.optim.Optimizer) -> Iterator[Kind]:
    """Yields the kind of each parameter."""
    return ((n, p.dim()) for n, group in enumerate(inner.param_groups) for p in group["params"])


def names_in(inner: torch.optim.Optimizer) -> frozenset[Any]:
    """Returns the keys of an optimizer's state."""
    states = getattr(inner, "state", {}).values()
    return frozenset(name for state in states if isinstance(state, dict) for name in state)


def probe(inner: torch.optim.Optimizer) -> Behaviour:
    """Measures an optimizer's behavior, without modifying the optimizer.

    Cost: about 100 steps of a miniature, once.

    Example:
        >>> params = [torch.ones(4, 4, requires_grad=True)]
        >>> [sorted(probe(kind(params)).decays) for kind in (torch.optim.AdamW, torch.optim.Adam)]
        [[(0, 2)], []]
    """
    devices = [params_of(inner)[0].device]
    # The host is faster, but only torch's optimizers are known to check a tensor's device. Others
    # may pass its address to a CUDA kernel, whose fault ends all CUDA work of the process.
    if type(inner).__module__.startswith("torch.optim."):
        devices.insert(0, host.CPU)
    for device in dict.fromkeys(devices):
        for fresh, sparse in ((True, False), (False, False), (True, True)):
            try:
                trials = _Trials(inner, device, fresh, sparse)
                seen = trials.behaviour()
                rounded = trials.rounded_away(seen.decays)
                return replace(seen, persists=trials.persists(), rounds_decay=rounded)
            except _Searches:
                return Behaviour("it computes several gradients in one step")
            except Exception as error:
                LOG.debug("a miniature of %s has failed: %r", type(inner).__name__, error)
    # A line search may end where it did before a round, even without weights of its own.
    undoes = False if _needs_closure(inner) else None
    return Behaviour("it could not be tried on a small copy of the model", undoes=undoes)


class _Searches(Exception):
    """An optimizer has called its closure a second time in one step."""


class _Trials:
    """Runs miniatures of one optimizer, all from the same weights and with the same gradients.

    Args:
        inner: the optimizer.
        device: the device on which the miniatures run; some optimizers have only GPU kernels.
        fresh: whether to start without state, and with a gradient for one parameter of each kind.
        sparse: whether gradients are sparse.
    """

    def __init__(
        self, inner: torch.optim.Optimizer, device: torch.device, fresh: bool, sparse: bool
    ) -> None:
        self._inner, self._device, self._fresh, self._sparse = inner, device, fresh, sparse
        draws = torch.Generator().manual_seed(0)

        def drawn(*shape: int) -> Tensor:
            return torch.randn(shape, generator=draws, dtype=torch.float32, device=host.CPU).to(
                device
            )

        self._start = [drawn(*small_shape(p)) for p in params_of(inner)]
        self._kinds = list(kinds_of(inner))
        by_size = sorted(range(len(self._start)), key=lambda t: self._start[t].numel())
        self._tried = sorted({self._kinds[t]: t for t in by_size}.values() if fresh else by_size)
        self._uphill = {t: drawn(*self._start[t].shape) for t in self._tried}
        self._gradients = {t: up + drawn(STEPS, *up.shape) / 2 for t, up in self._uphill.items()}
        held = (
            e for place, e in held_by(inner).items() if not (fresh and place.startswith("state."))
        )
        self._weights = {
            local(t).data_ptr(): [p for p, _ in pairs[n:]]
            for pairs in held
            if are_weights(pairs)
            for n, (_, t) in enumerate(pairs)
        }
        self._last = inner

    def behaviour(self) -> Behaviour:
        """Runs the trials that determine the gains, and which optimizer state holds weights."""
        plain = self._run()
        held, names = held_by(self._last), names_in(self._last)
        ways = {place: self._way(pairs) for place, pairs in held.items() if are_weights(pairs)}
        decayed = self._run(decay=DECAY)
        moves, pulls = dict.fromkeys(held, False), False
        for place, way in ways.items():
            effect = self._run(decay=DECAY, moved=[place])[-1] - decayed[-1]
            # Initial weights that only steer the steps, as in Prodigy's rate, must not be moved.
            steers = not way and bool(effect.any()) and self._along(effect) < FOLLOWS
            moves[place], pulls = not steers, pulls or self._along(effect) >= FOLLOWS
        if pulls and max(ways.values()) > 1.3:
            doubt = "the model trails weights that it keeps"
            return Behaviour(doubt, moves=moves, names=names, trails=True)
        usual = plain[-1] - plain[HALF]
        moved = self._run(moved=[place for place in moves if moves[place]], model=True)
        off = moved[-1] - moved[HALF] - usual
        if not off.norm() < 0.15 * usual.norm():
            doubt = (
                "its steps depend on where the weights are"
                if off.any()
                else "it has not moved a small copy of the model"
            )
            return Behaviour(doubt, moves=moves, names=names, undoes=self._along(off) > FOLLOWS)
        first, middle, last = plain.diff(dim=0)[HALF - 1 :: 4].norm(dim=1).tolist()
        # A warm-up and momentum level off. Rprop's steps grow for as long as gradients agree.
        if last > 2 * first and last - middle > 1.4 * (middle - first):
            return Behaviour("it lengthens its own steps", moves=moves, names=names)
        longer = self._run(scale=4.0)
        adaptive = bool((longer[-1] - longer[HALF]).norm() < 2 * usual.norm())
        # SGD's decay is a part of its gradient, and has the same gain as the rest.
        decays = self._decays(plain, decayed) if adaptive else frozenset()
        lengths = (plain[-1] - plain[-2]).abs()
        takes_signs = len(lengths) > 1 and bool(lengths.min() > 0.99 * lengths.max())
        return Behaviour("", adaptive, decays, moves, names, takes_signs=takes_signs)

    def persists(self) -> bool:
        """Returns whether some steps are still large after many small gradients."""
        # Start with large gradients, since some optimizers normalize only above a threshold.
        steps = self._run(scale=256.0, faded=FADED).diff(dim=0)
        each = torch.split(steps, [self._start[t].numel() for t in self._tried], 1)
        return any(own[-4:].norm() > 0.5 * own[STEPS - 4 : STEPS].norm() for own in each)

    def rounded_away(self, decays: frozenset[Kind]) -> frozenset[Kind]:
        """Returns the kinds in `decays` for which a small decay changes no 16-bit weight."""
        if not decays or all(p.element_size() > 2 for p in params_of(self._inner)):
            return frozenset()
        try:
            none, little = (self._run(d, dtype=torch.bfloat16) for d in (NO_DECAY, TOO_LITTLE))
        except Exception as error:
            # The optimizer's state is float32, so it computes a step in float32, and rounds once.
            LOG.debug("a miniature in bfloat16 has failed: %r", error)
            return frozenset()
        each = torch.split(none != little, [self._start[t].numel() for t in self._tried], 1)
        moved = {self._kinds[t] for t, own in zip(self._tried, each, strict=True) if own.any()}
        return decays - moved

    def _decays(self, plain: Tensor, decayed: Tensor) -> frozenset[Kind]:
        expected = LR * DECAY * decayed[:-1].sum(0)
        both = torch.stack([plain[-1] - decayed[-1] - expected, expected])
        each = torch.split(both, [self._start[t].numel() for t in self._tried], 1)
        return frozenset(
            self._kinds[t]
            for t, (off, whole) in zip(self._tried, each, strict=True)
            if off.norm() < 0.05 * whole.norm()
        )

    def _way(self, pairs: Pairs) -> float:
        """Returns how far these weights moved in the last trial, relative to the model."""
        start = dict(zip(map(id, params_of(self._last)), self._start, strict=True))
        own = sum(float((like(p, t).to(p) - start[id(p)]).norm()) for p, t in pairs)
        return own / (sum(float((p.detach() - start[id(p)]).norm()) for p, _ in pairs) or 1.0)

    def _along(self, move: Tensor) -> float:
        uphill = host.to_cpu(torch.cat([up.flatten() for up in self._uphill.values()]))
        return float((move * uphill).sum() / uphill.square().sum())

    def _run(
        self,
        decay: float = NO_DECAY,
        scale: float = 1.0,
        moved: Container[str] = (),
        model: bool = False,
        faded: int = 0,
        dtype: torch.dtype = torch.float32,
    ) -> Tensor:
        """Returns the tested parameters before each step and after the last, (steps + 1, n).

        Args:
            decay: the weight decay.
            scale: a factor on the gradients.
            moved: the locations of the optimizer's tensors to move uphill after `HALF` steps.
            model: whether to move those tensors and the model downhill instead, as a round does.
            faded: the number of additional steps, with much smaller gradients.
            dtype: the parameters' dtype.
        """
        small: list[Tensor] = [nn.Parameter(each.to(dtype, copy=True)) for each in self._start]
        path = []
        with isolated(self._device):
            self._last = optimizer = miniature(self._inner, small, self._weights, self._fresh)
            _start_over(optimizer, decay)
            step = _step_of(optimizer)
            for n in range(STEPS + faded + 1):
                if n == HALF and (moved or model):
                    by = {id(small[t]): -up if model else up for t, up in self._uphill.items()}
                    pairs = [
                        e
                        for place, each in held_by(optimizer).items()
                        if place in moved
                        for e in each
                    ]
                    for p, held in pairs + [(p, p) for p in small] * model:
                        if id(p) in by:
                            like(p, held).add_(by[id(p)].to(held.device))
                path.append(torch.cat([small[t].detach().flatten() for t in self._tried]))
                if n < STEPS + faded:
                    for t, gradients in self._gradients.items():
                        gradient = (
                            GRADIENT * (scale if n < STEPS else scale / 16) * gradients[n % STEPS]
                        ).to(dtype)
                        small[t].grad = gradient.to_sparse() if self._sparse else gradient
                    step()
        return host.to_cpu(torch.stack(path))


def _start_over(optimizer: torch.optim.Optimizer, decay: float) -> None:
    """Sets a miniature's learning rate and decay, and resets its counters and estimates."""
    first = {n: v for n, v in optimizer.defaults.items() if type(v) in (int, float)}
    for group in optimizer.param_groups:
        group.update({name: value for name, value in first.items() if group.get(name) is not None})
        for name, value in (("lr", LR), ("weight_decay", decay)):
            if (old := group.get(name)) is not None:
                group[name] = torch.full_like(old, value) if isinstance(old, Tensor) else value
    with suppress(AttributeError):
        optimizer.train()  # type: ignore[attr-defined]


def _needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    taken = inspect.signature(type(optimizer).step).parameters.get("closure")
    return taken is not None and taken.default is taken.empty


def _step_of(optimizer: torch.optim.Optimizer) -> Any:
    """Returns a function that steps a miniature, with a closure if it needs one."""
    step = step_without_hooks(optimizer)
    if not _needs_closure(optimizer):
        return step

    def with_closure() -> None:
        losses = [host.float_(1.0)]

        def closure() -> Tensor:
            if not losses:
                raise _Searches
            return losses.pop()

        step(closure)

    return with_closure
