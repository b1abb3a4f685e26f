"""Optimizers with two modes, such as schedule-free ones, which evaluate with other weights.

Their `eval()` puts an average into the model. Their `train()` restores the training weights, except
for the last bits, which would then differ between ranks. `Modes` restores them exactly.

A schedule-free optimizer computes its average from the model and from z, the sum of this worker's
own steps. No round shares z, so that average leans ever further towards this worker's data: with
other classes on each worker it gets some of them all wrong. So among several workers its `eval()`
does nothing. The weights that train are nine tenths of the true average, and all agree on them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import ref

import torch
from torch import Tensor

from thinwire.base import flat
from thinwire.base.private_apis.torch import version_of
from thinwire.base.warning import warn_once
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.worker import Worker

NAMES = ("eval", "train")


class Modes:
    """Makes an optimizer's `train()` restore exactly the weights that its `eval()` replaced.

    Args:
        inner: the optimizer; one without these methods is left alone.
        worker: the worker that takes its local steps with it.

    Attributes:
        names: the names of the two methods, if the optimizer has them.
    """

    def __init__(self, inner: torch.optim.Optimizer, worker: Worker) -> None:
        self._inner, self._worker = inner, worker
        self._trained: list[Tensor] = []
        self._evaluated = 0
        both = all(callable(getattr(inner, name, None)) for name in NAMES)
        self.names = NAMES if both else ()
        for name in self.names:
            setattr(inner, name, self._followed(getattr(inner, name), name == "eval"))

    def detach(self) -> None:
        """Gives the optimizer its own methods back."""
        for name in self.names:
            vars(self._inner).pop(name, None)
        self.names = ()

    @contextmanager
    def training(self) -> Iterator[None]:
        """Puts the training weights into the model for the duration of a round."""
        evaluating = bool(self._trained)
        if evaluating:
            self._inner.train()  # type: ignore[attr-defined]
        yield
        if evaluating:
            self._inner.eval()  # type: ignore[attr-defined]

    def restored(self) -> None:
        """Notes that the model again holds the weights that the optimizer's `eval()` put there."""
        self._evaluated = self._versions()

    def _followed(self, method: Callable[..., Any], evaluates: bool) -> Callable[..., Any]:
        # A weak reference, since the optimizer may live longer than this object.
        modes_ref = ref(self)

        def switch(*args: Any, **kwargs: Any) -> Any:
            if (modes := modes_ref()) is None:
                return method(*args, **kwargs)
            before = modes._evaluate if evaluates else modes._go_on
            return before(lambda: method(*args, **kwargs))

        return switch

    def _evaluate(self, switch: Callable[[], Any]) -> Any:
        watch, members = self._worker.inner_watch, self._worker.members
        if members.has_peers and (watch.behaviour.trails or id(self._inner) in watch.wrappers):
            if members.is_first:
                warn_once(
                    "unusual-optimizer",
                    f"eval() of {type(self._inner).__name__} leaves the model as it is, since each "
                    "worker's average would lean towards its own data. What is scored and saved is "
                    "the model that all workers agree on",
                )
            return None
        if not self._trained:
            self._trained = [p.detach().clone() for p in self._params()]
        result = switch()
        self.restored()
        return result

    def _go_on(self, switch: Callable[[], Any]) -> Any:
        # Weights that the program has loaded in the meantime stay.
        trained = self._trained if self._versions() == self._evaluated else []
        result = switch()
        with torch.no_grad():
            for p, own in zip(self._params(), trained, strict=False):
                flat.once_each(p).copy_(flat.once_each(own, like=p))
        self._trained = []
        if trained:
            self._worker.tracked.written()
        return result

    def _versions(self) -> int:
        return sum(version_of(p) for p in self._params())

    def _params(self) -> list[Tensor]:
        return [local(p) for _, p in self._worker.named]
