"""Averages of weights, as EMA and SWA keep them, follow the model that all ranks agree on.

Each rank's parameters include its own local steps. Averages of them would differ, too: each rank
would validate another model, and end with it. Averages of the agreed model are equal on all ranks,
and nothing is sent for them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from thinwire.base import flat
from thinwire.optimizer import LocalSGD
from thinwire.replica.site import local


def agreed_tensors(all_rounds: Iterable[LocalSGD]) -> dict[int, Tensor]:
    """Returns the parameters that all ranks agree on, by the `id` of this rank's own.

    They are views of the anchor where that has the parameters' dtype and device.
    """
    found = {}
    for rounds in all_rounds:
        worker = rounds.worker
        for (_, p), part in zip(
            worker.named, flat.pieces(worker.agreed, worker.params), strict=True
        ):
            # In a machine the anchor has only this rank's rows.
            whole = worker.copies.of(p)
            found[id(p)] = (part if whole is None else whole).to(p.device, p.dtype)
    return found


def leave_agreed(rounds: LocalSGD) -> None:
    """Writes the agreed parameters into the model for good, after training was interrupted."""
    agreed = agreed_tensors([rounds])
    with torch.no_grad():
        for _, p in rounds.worker.named:
            local(p).copy_(agreed[id(p)])


class AgreedView:
    """Replaces a module for an average that reads it: its parameters are the agreed ones.

    Args:
        module: the module that a callback averages, or a part of it.
        agreed: what `agreed_tensors` returned.
    """

    def __init__(self, module: nn.Module, agreed: dict[int, Tensor]) -> None:
        self._module, self._agreed = module, agreed

    def parameters(self) -> Iterator[Tensor]:
        """Yields the agreed parameters in the module's order, and the module's own for others."""
        for p in self._module.parameters():
            yield self._agreed.get(id(p), p)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


class Averages:
    """Makes every average of a trainer's model read the agreed model, until `release`."""

    def __init__(self) -> None:
        self._followed: list[Any] = []

    def follow(
        self, all_rounds: Sequence[LocalSGD], module: nn.Module, callbacks: Sequence[Any]
    ) -> None:
        """Finds the averages in a module and in callbacks; may be called again.

        Args:
            all_rounds: the rounds of each of the module's optimizers.
            module: the module that trains.
            callbacks: the trainer's callbacks.
        """
        held = [value for callback in callbacks for value in vars(callback).values()]
        found: list[Any] = [m for m in (*module.modules(), *held) if isinstance(m, AveragedModel)]
        found += [one for one in callbacks if _is_swa(one)]
        for one in found:
            if "update_parameters" not in vars(one):
                # Set on this object only, where it hides the method of the class.
                vars(one)["update_parameters"] = _reading_agreed(one.update_parameters, all_rounds)
                self._followed.append(one)
                if isinstance(one, AveragedModel) and type(one.module) is type(module):
                    _start_alike(one, module)

    def release(self) -> None:
        """Makes the averages read again the models that they are given."""
        for one in self._followed:
            vars(one).pop("update_parameters", None)
        self._followed = []


def _reading_agreed(
    update: Callable[..., Any], all_rounds: Sequence[LocalSGD]
) -> Callable[..., Any]:
    """Returns a function that updates an average like `update`, from the agreed parameters."""

    def update_parameters(*given: Any, **named: Any) -> Any:
        def seen(one: Any) -> Any:
            # SWA also gives the average itself, which does not train.
            trains = isinstance(one, nn.Module) and any(id(p) in agreed for p in one.parameters())
            return AgreedView(one, agreed) if trains else one

        with ExitStack() as locks:
            for rounds in all_rounds:
                # A late round must not overwrite the anchor while the average reads it.
                locks.enter_context(rounds.worker.lock)
            agreed = agreed_tensors(all_rounds)
            return update(*map(seen, given), **{name: seen(one) for name, one in named.items()})

    return update_parameters


def _start_alike(average: AveragedModel, module: nn.Module) -> None:
    """Makes an average that was never updated start from the weights that all ranks share."""
    if not bool(average.n_averaged):
        with torch.no_grad():
            for own, p in zip(average.module.parameters(), module.parameters(), strict=True):
                own.copy_(p)


def _is_swa(callback: Any) -> bool:
    """Returns whether this is Lightning's StochasticWeightAveraging, or a subclass of it."""
    return any(kind.__name__ == "StochasticWeightAveraging" for kind in type(callback).__mro__)
