"""Averages of weights, as EMA and SWA keep them, follow the model that all ranks agree on.

Each rank's parameters include its own local steps. Averages of them would differ, too: each rank
would validate another model, and end with it. Averages of the agreed model are equal on all ranks,
and nothing is sent for them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from thinwire.base import flat
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.worker.site import local
from thinwire.trainers.lightning.pace import only_looks


def agreed_tensors(all_rounds: Iterable[LocalSGD]) -> dict[int, Tensor]:
    """Returns the tensors that all ranks agree on, by the `id` of this rank's own.

    They are views of the anchor where that has the parameters' dtype and device.
    """
    found: dict[int, Tensor] = {}
    for rounds in all_rounds:
        worker = rounds.worker
        found |= worker.shared.agreed_copies()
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

    def buffers(self) -> Iterator[Tensor]:
        """Like `parameters`, for buffers such as BatchNorm's statistics."""
        for buffer in self._module.buffers():
            yield self._agreed.get(id(buffer), buffer)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


class Averages:
    """Makes every average of a trainer's model read the agreed model, until `release`."""

    def __init__(self) -> None:
        self._followed: list[Any] = []
        self._readers: dict[LocalSGD, _Reader] = {}
        self._all_rounds: Sequence[LocalSGD] = ()

    def follow(
        self, all_rounds: Sequence[LocalSGD], module: nn.Module, callbacks: Sequence[Any]
    ) -> None:
        """Finds the averages in a module and in callbacks; may be called again.

        Args:
            all_rounds: the rounds of each of the module's optimizers; the list may still grow.
            module: the module that trains.
            callbacks: the trainer's callbacks.
        """
        self._all_rounds = all_rounds
        held = [value for callback in callbacks for value in vars(callback).values()]
        found: list[Any] = [m for m in (*module.modules(), *held) if isinstance(m, AveragedModel)]
        found += [one for one in callbacks if _is_swa(one)]
        for one in found:
            if "update_parameters" not in vars(one):
                # Set on this object only, where it hides the method of the class.
                vars(one)["update_parameters"] = self._reading_agreed(one.update_parameters)
                self._followed.append(one)
                if isinstance(one, AveragedModel) and type(one.module) is type(module):
                    _start_alike(one, module)

    def release(self) -> None:
        """Makes the averages read again the models that they are given."""
        for one in self._followed:
            vars(one).pop("update_parameters", None)
        self._followed = []
        while self._readers:
            self._readers.popitem()[1].detach()

    def _reading_agreed(self, update: Callable[..., Any]) -> Callable[..., Any]:
        # A plain function, since a deep copy of the module would copy a method's object.
        def update_parameters(*given: Any, **named: Any) -> Any:
            return self._update(update, *given, **named)

        return update_parameters

    def _update(self, update: Callable[..., Any], *given: Any, **named: Any) -> Any:
        """Updates an average like `update`, from the agreed tensors."""
        agreed: dict[int, Tensor] = {}
        for ended in self._readers.keys() - set(self._all_rounds):
            self._readers.pop(ended).detach()
        for rounds in self._all_rounds:
            if rounds not in self._readers:
                self._readers[rounds] = _Reader(rounds)
            agreed |= self._readers[rounds].read()

        def seen(one: Any) -> Any:
            # SWA also gives the average itself, which does not train.
            trains = isinstance(one, nn.Module) and any(id(p) in agreed for p in one.parameters())
            return AgreedView(one, agreed) if trains else one

        return update(*map(seen, given), **{name: seen(one) for name, one in named.items()})


class _Reader:
    """Reads the agreed tensors, with the same result on all workers at the same step.

    An overlapped round overwrites the anchor whenever its frames arrive. So until a step applies
    that round, a copy from its start is read.
    """

    def __init__(self, rounds: LocalSGD) -> None:
        self._rounds = rounds
        self._copies: dict[int, Tensor] = {}
        rounds.runner.on_begin.append(self._round_begins)

    def _round_begins(self) -> None:
        self._copies = {}
        on_way = self._rounds.runner.on_way
        if len(on_way) == 1 and on_way[0].is_late:
            self._copies = {key: t.clone() for key, t in agreed_tensors([self._rounds]).items()}

    def read(self) -> dict[int, Tensor]:
        runner = self._rounds.runner
        if runner.on_way and self._copies:
            return self._copies
        self._copies = {}
        runner.finish_begun()
        return agreed_tensors([self._rounds])

    def detach(self) -> None:
        self._rounds.runner.on_begin.remove(self._round_begins)


def step_unless_only_looking(
    trainer: Any, step: Callable[..., Any], optimizer: Any, closure: Any, *more: Any, **named: Any
) -> Any:
    """Calls a strategy's `optimizer_step`, unless SWA only updates BatchNorm's statistics."""
    if only_looks(trainer):
        # Lightning calls this once at the end, with old gradients.
        return closure()
    return step(optimizer, closure, *more, **named)


def _start_alike(average: AveragedModel, module: nn.Module) -> None:
    """Makes an average that was never updated start from the weights that all ranks share."""
    if not bool(average.n_averaged):
        with torch.no_grad():
            for own, p in zip(average.module.parameters(), module.parameters(), strict=True):
                own.copy_(p)


def _is_swa(callback: Any) -> bool:
    """Returns whether this is Lightning's StochasticWeightAveraging, or a subclass of it."""
    return any(kind.__name__ == "StochasticWeightAveraging" for kind in type(callback).__mro__)
