"""Lets programs read the model that all workers agree on, between two rounds.

Between rounds a worker's parameters hold local steps of its own. Where all replicas are equal after
each round, every worker still has the agreed model, as the anchor. So it can be evaluated, saved or
exported without another round:

    with optimizer.agreed_model():    the parameters are the agreed ones, then this worker's again
    model.state_dict()                between rounds: copies of the agreed tensors

What this worker has learned since is saved in its own state (`LocalSGD.state_dict`). A trainer
loads one model and one optimizer for all ranks, before that state or after it; `AgreedModel` then
puts back what belongs to this worker.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from itertools import accumulate, pairwise
from typing import Any
from weakref import WeakValueDictionary, ref

import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire import flat, host, piecewise
from thinwire.between_rounds import agreed_by_all, decide_together, mean_of
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.exchange.agree import Info, digests
from thinwire.exchange.chain import broadcast
from thinwire.flat import Spans
from thinwire.model import Given, unwrapped_name
from thinwire.runner import RoundRunner
from thinwire.site import Named, held_as, local
from thinwire.transport import CommCoroutine
from thinwire.wire.frame import BUFFER_PART
from thinwire.worker import Worker

LEARNED = "learned"
"""The key in a worker's state that holds what its model has learned since the last round."""


@dataclass
class Aside:
    """This worker's own tensors, kept while the model holds the agreed ones.

    Args:
        own: copies of them.
        shown: (d,) float32, what the parameters hold meanwhile.
        versions: the parameters' version counters, summed, after `shown` was written.
        changed: whether the program had written to the parameters since the last step.
        common: whether all workers see the same model.
    """

    own: list[Tensor]
    shown: Tensor
    versions: int
    changed: bool
    common: bool


@dataclass
class Own:
    """This worker's own tensors and optimizer state, while a checkpoint for all ranks is loaded.

    They are kept until its next local step.

    Args:
        inner: the state of its inner optimizer, if it was loaded from a checkpoint.
        held: its own value of each tensor, by the tensor's identity.
    """

    inner: dict[str, Any] | None = None
    held: dict[int, Tensor] = field(default_factory=dict)


class AgreedModel:
    """Shows the agreed model in place of a worker's own.

    Args:
        runner: the worker's runner.
        given: what `LocalSGD` was given; if a module, its `state_dict` returns agreed tensors.
        modes: the train and eval modes of the inner optimizer.
    """

    def __init__(self, runner: RoundRunner, given: Given, modes: Modes) -> None:
        self._runner, self._worker, self._modes = runner, runner.worker, modes
        worker = self._worker
        self._depth = 0
        self._aside: Aside | None = None
        self._own: Own | None = None
        self._versions_at_step: int | None = None
        self._laid_out: tuple[Named, dict[int, slice], bool] = ([], {}, True)
        self._module = given if isinstance(given, nn.Module) else None
        if self._module is None or worker.members.is_simulated:
            return
        hooks = StateHook(self), BeforeLoadHook(self), AfterLoadHook(self)
        for module in self._module.modules():
            module._register_state_dict_hook(hooks[0])  # type: ignore[no-untyped-call]
            module._register_load_state_dict_pre_hook(hooks[1], with_module=True)  # type: ignore[no-untyped-call]
            module.register_load_state_dict_post_hook(hooks[2])  # type: ignore[no-untyped-call]
        self_ = ref(self)
        worker.unsent.reads_agreed = lambda: (me := self_()) is not None and me.in_states

    # In the parameters themselves.

    @contextmanager
    def shown(self, mean: bool) -> Iterator[None]:
        """Puts the agreed model into the parameters; see `LocalSGD.agreed_model`."""
        if self._depth == 0:
            self._show(mean)
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if self._depth == 0:
                self._hide()

    def check_hidden(self, call: str) -> None:
        """Raises a ConfigError if training is about to continue inside `agreed_model()`."""
        if self._depth:
            raise ConfigError(
                f"{call} was called inside agreed_model(), where the model holds what all workers "
                "agree on, without this one's local steps since: leave the `with` block first"
            )

    def _show(self, mean: bool) -> None:
        runner, worker = self._runner, self._worker
        runner.finish_begun()
        apart = mean and not worker.settings.exchange.replicates
        if not (worker.ahead or apart):
            return
        agreed = runner.run_coroutine(agreed_by_all(worker)) if apart else worker.agreed
        # If the host keeps the anchor, the device has no room for a second model.
        there = host.CPU if worker.settings.outer_on == "cpu" else None
        own = [t.detach().to(there or t.device, copy=True) for t in self._tensors()]
        changed = self.program_wrote
        flat.write(agreed, worker.site.pieces(worker.named))
        worker.shared.take_up(worker.shared.agreed)
        if not self._each_once:
            runner.run_coroutine(worker.hand_on())
        worker.tracked.written()
        self._aside = Aside(
            own, agreed, self._versions(), changed, apart or worker.settings.in_step
        )

    def _hide(self) -> None:
        aside, self._aside = self._aside, None
        if aside is None or not self._still_shown(aside):
            # The program has loaded other weights meanwhile: training continues from them.
            return
        with torch.no_grad():
            for tensor, own in zip(self._tensors(), aside.own, strict=True):
                flat.once_each(tensor).copy_(flat.once_each(own, like=tensor))
        self._worker.tracked.written()
        self._modes.restored()
        if not aside.changed:
            self._versions_at_step = self._versions()

    def _still_shown(self, aside: Aside) -> bool:
        if self._versions() == aside.versions:
            return True
        # A program may have swapped averages in and out again, which also raises the versions.
        pieces = self._worker.site.pieces(self._worker.named)
        parts = torch.split(aside.shown, [p.numel() for p in pieces])
        return all(
            piecewise.equal(part.view(p.shape), p) for part, p in zip(parts, pieces, strict=True)
        )

    def _tensors(self) -> list[Tensor]:
        """Returns this rank's local tensors of the parameters, and the shared buffers."""
        return [*(local(p) for _, p in self._worker.named), *self._worker.shared.tensors]

    def _versions(self) -> int:
        return sum(p._version for _, p in self._worker.named)

    # In the module's `state_dict`.

    @property
    def in_states(self) -> bool:
        """Whether `state_dict` of the module now returns agreed tensors in place of its own."""
        worker = self._worker
        if worker.reads_own or not worker.has_others or not (self._depth or worker.ahead):
            return False
        # Tensors of which several ranks of a site hold copies are agreed on in parts. To read them
        # these ranks would have to communicate, but a program may save on one rank alone.
        return self._aside is not None or self._each_once

    @property
    def differs_in_states(self) -> bool:
        """Whether `state_dict` now returns different models on different workers."""
        worker = self._worker
        if not worker.has_others or (self._aside is not None and self._aside.common):
            return False
        return not worker.settings.in_step or (worker.ahead and not self.in_states)

    def of(self, tensor: Tensor) -> Tensor | None:
        """Returns a copy of a tensor as all workers agree on it, or None if no round moves it."""
        if (entries := self._layout[0].get(id(tensor))) is None:
            return self._worker.shared.agreed_of(tensor)
        if self._aside is not None:
            return tensor.detach().clone()
        self._runner.finish_begun()
        held = torch.empty_like(local(tensor).detach())
        return held_as(tensor, held.copy_(self._worker.agreed[entries].view(held.shape)))

    @property
    def _layout(self) -> tuple[dict[int, slice], bool]:
        """Each tensor's place in the anchor, and whether no other rank of the site has a copy."""
        named, site = self._worker.named, self._worker.site
        if self._laid_out[0] is not named:
            ends = accumulate((piece.numel() for piece in site.pieces(named)), initial=0)
            entries = {id(p): slice(*at) for (_, p), at in zip(named, pairwise(ends), strict=True)}
            once = site.size == 1 or all(len(site.part(p).copies) == 1 for _, p in named)
            self._laid_out = named, entries, once
        return self._laid_out[1:]

    @property
    def _each_once(self) -> bool:
        return self._layout[1]

    # In the state that a worker saves, and the checkpoints that a program loads beside it.

    def learned(self) -> dict[str, Any]:
        """Returns what this worker's model holds apart from the agreed one, for its own state."""
        worker = self._worker
        if (
            not worker.has_others
            or worker.members.elastic
            or worker.settings.exchange.sync_mode == "asynchronous"
        ):
            # An elastic group or a hub will have continued by the time a worker returns.
            return {}
        tensors = self._aside.own if self._aside else self._tensors()
        held, shared = tensors[: len(worker.named)], tensors[len(worker.named) :]
        parts = {
            "parameters": held if worker.ahead or not worker.settings.in_step else [],
            "shared": shared,
            "buffers": [b for _, b in self._own_buffers()],
        }
        names = {"buffer_names": [name for name, _ in self._own_buffers()]}
        copies = {part: [t.detach().clone() for t in each] for part, each in parts.items()}
        return {LEARNED: {**copies, **names}}

    def take_up(self, state: dict[str, Any]) -> None:
        """Restores in the model what this worker had learned when it saved this state."""
        self._aside = None
        self._own = Own(state["inner"])
        if (learned := state.get(LEARNED)) is None:
            return
        worker, buffers = self._worker, dict(self._own_buffers())
        saved = dict(zip(learned["buffer_names"], learned["buffers"], strict=True))
        pairs = [
            *zip([p for _, p in worker.named], learned["parameters"], strict=False),
            *zip(worker.shared.tensors, learned["shared"], strict=False),
            *((buffers[name], value) for name, value in saved.items() if name in buffers),
        ]
        self._own.held = {id(tensor): value for tensor, value in pairs}
        self._put_back([tensor for tensor, _ in pairs])

    @property
    def program_wrote(self) -> bool:
        """Whether the program has written to the parameters since the last step or round."""
        return self._versions_at_step not in (None, self._versions())

    def stepped(self) -> None:
        """Notes a local step or a round: weights loaded later are the program's own choice."""
        self._own, self._versions_at_step = None, self._versions()

    def model_is_loaded(self, module: nn.Module) -> None:
        """Keeps a module's tensors between two rounds, before something is loaded into it.

        Programs load averages to evaluate them, and then load what `state_dict` had returned.
        """
        if self._own is None and self.in_states and self._aside is None:
            self._own = Own()
        if self._own is not None and self._own.inner is None:
            for p in module._parameters.values():
                if p is not None and id(p) in self._layout[0] and id(p) not in self._own.held:
                    self._own.held[id(p)] = local(p).detach().clone()

    def model_loaded(self, module: nn.Module) -> None:
        """Restores this worker's own tensors, if the agreed ones were loaded over them."""
        if self._own is None or not self._own.held:
            return
        own = [p for p in module._parameters.values() if p is not None]
        # Gossip workers share no model, so a checkpoint for all ranks does not hold theirs.
        if self._worker.settings.in_step or self._own.inner is None:
            for p in own:
                agreed = self.of(p)
                if agreed is not None and not torch.equal(local(agreed), local(p).detach()):
                    # These are other weights, which the program wants to continue from.
                    return
        self._put_back([*own, *(b for b in module._buffers.values() if b is not None)])

    def inner_loaded(self, inner: torch.optim.Optimizer) -> None:
        """Restores this worker's own moments, if another rank's were loaded over them."""
        own, self._own = self._own, None
        if own is None or own.inner is None:
            self._own = own
        elif same_moment(inner.state_dict(), own.inner):
            inner.load_state_dict(copy.deepcopy(own.inner))
            self._own = own

    def _put_back(self, tensors: Iterable[Tensor]) -> None:
        assert self._own is not None
        with torch.no_grad():
            for tensor in tensors:
                if (own := self._own.held.get(id(tensor))) is not None:
                    held = local(tensor)
                    flat.once_each(held).copy_(flat.once_each(own, like=held))
        self._worker.tracked.written()

    def _own_buffers(self) -> Named:
        """Returns the buffers that rounds do not share, with names as without wrappers."""
        if self._module is None:
            return []
        shared = {id(b) for b in self._worker.shared.tensors}
        named = self._module.named_buffers()
        return [(unwrapped_name(name), b) for name, b in named if id(b) not in shared]


def same_moment(one: dict[str, Any], other: dict[str, Any]) -> bool:
    """Returns whether two optimizer states are of the same step of a run, on whatever ranks.

    Settings and counters are then equal; moments differ between ranks.

    Example:
        >>> groups = {"param_groups": [{"lr": 0.1, "params": [0]}]}
        >>> third = {"state": {0: {"step": torch.tensor(3.0), "exp_avg": torch.ones(2)}}, **groups}
        >>> fourth = {"state": {0: {"step": torch.tensor(4.0), "exp_avg": torch.ones(2)}}, **groups}
        >>> same_moment(third, third), same_moment(third, fourth)
        (True, False)
    """
    return bool(_counters(one) == _counters(other))


def _counters(state: dict[str, Any]) -> Any:
    groups = [{n: _plain(v) for n, v in g.items() if n != "params"} for g in state["param_groups"]]
    held = [
        {n: _plain(v) for n, v in own.items() if not isinstance(v, Tensor) or v.dim() == 0}
        for own in state["state"].values()
        if isinstance(own, dict)
    ]
    return groups, held


def _plain(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.tolist()
    return list(value) if isinstance(value, tuple) else value


class _OfThisModel:
    """A hook of one module; it does nothing in a copy of the module or after unpickling.

    There a callable replaces it that accepts any arguments, and needs no thinwire.
    """

    def __init__(self, agreed: AgreedModel) -> None:
        # The optimizer must be freed when the program drops it, though the model lives on.
        self._agreed = ref(agreed)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return nullcontext().__exit__

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (nullcontext(), "__exit__")


class StateHook(_OfThisModel):
    """Replaces tensors in a module's `state_dict` by those that all workers agree on."""

    def __init__(self, agreed: AgreedModel) -> None:
        super().__init__(agreed)
        self._into: Any = None
        self._made: WeakValueDictionary[int, Tensor] = WeakValueDictionary()

    def __call__(self, module: nn.Module, state: dict[str, Any], prefix: str, _: Any) -> None:
        """Replaces this module's own tensors in `state`."""
        if (agreed := self._agreed()) is None or not agreed.in_states:
            return
        if self._into is None or self._into() is not state:
            # Tied weights stay one tensor in the state, too.
            self._into, self._made = ref(state), WeakValueDictionary()
        for name, tensor in (*module._parameters.items(), *module._buffers.items()):
            held = state.get(prefix + name)
            if tensor is None or held is None or held is tensor:
                # With keep_vars=True the program asks for the parameters themselves.
                continue
            copied = self._made.get(id(tensor))
            if copied is None:
                copied = agreed.of(tensor)
            if copied is not None:
                state[prefix + name] = self._made[id(tensor)] = copied


class BeforeLoadHook(_OfThisModel):
    """Lets `AgreedModel` know that a module's state is about to be loaded."""

    def __call__(self, module: nn.Module, *_: Any) -> None:
        """Passes it on."""
        if (agreed := self._agreed()) is not None:
            agreed.model_is_loaded(module)


class AfterLoadHook(_OfThisModel):
    """Lets `AgreedModel` know that a module's state was loaded."""

    def __call__(self, module: nn.Module, _: Any) -> None:
        """Passes it on."""
        if (agreed := self._agreed()) is not None:
            agreed.model_loaded(module)


# Optimizers with two modes, such as schedule-free ones, which evaluate with other weights.  Their
# `eval()` puts an average into the model. Their `train()` restores the training weights, except for
# the last bits, which would then differ between ranks. `Modes` restores them exactly.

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
        return sum(p._version for p in self._params())

    def _params(self) -> list[Tensor]:
        return [local(p) for _, p in self._worker.named]


# How training ends: with one model on all ranks, even if the program has put it there.
#
# Trainers may put other weights into the model after the last step: averages of earlier ones, or
# the best checkpoint. A round would take the difference for something learned, and compress it.


def end_training(runner: RoundRunner, written: bool) -> None:
    """Runs what is left to do, so that all ranks end with one model.

    Args:
        runner: this worker's runner.
        written: whether the program has put other weights into the model since the last step.
    """
    worker = runner.worker
    runner.finish_begun()
    alike = worker.settings.in_step and worker.members.elastic is None and worker.has_others
    taken = alike and runner.run_coroutine(_take_written(worker, written))
    if taken and worker.progress is not None:
        worker.progress.forget_start()
    if not taken and worker.ahead:
        runner.sync()


def _take_written(worker: Worker, written: bool) -> CommCoroutine[bool]:
    """Gives all ranks the weights that programs put into the model; returns whether any did."""
    info = {"written": written, "sum": _checksum(worker)}
    way = (yield from decide_together(worker, info, judge, worker.round))["way"]
    if way == "round":
        return False
    if way == "differ":
        raise ConfigError(
            "some ranks have put other weights into the model since the last step, but rank 0 has "
            "not: load the same checkpoint on all ranks, or on none"
        )
    if way != "same":
        yield from _check_finite(worker, sent=way == "mean" or worker.members.rank == 0)
    shared = yield from worker.as_one(worker.shared.round(worker.ctx(), mend=True))
    # The old anchor is not needed any more. If the exchange fails, the model still holds the
    # program's weights, and `finish()` can be called again.
    anchor = flat.read(worker.params, out=worker.anchor)
    if way == "mean":
        yield from mean_of(worker, anchor)
    elif way == "first":
        yield from worker.as_one(broadcast(anchor, worker.members.run, BUFFER_PART, *worker.place))
    worker.restore(replace(worker.state, anchor=anchor), shared)
    yield from worker.hand_on()
    return True


def _checksum(worker: Worker) -> int:
    """Returns a checksum of this rank's parameters, computed on the device of its rounds."""
    total = 0
    for tensor in worker.params:
        for piece in piecewise.pieces(tensor) if tensor.numel() else ():
            values = flat.read([piece], device=worker.device)
            total = crc32(digests(values, Spans.of(len(values))).encode(), total)
    return total


def _check_finite(worker: Worker, sent: bool) -> CommCoroutine[None]:
    """Raises a NonFiniteError on all ranks if parameters that are to be `sent` are not finite."""
    named = zip(worker.spans.names, worker.params, strict=True) if sent else ()
    broken = next((name[:500] for name, p in named if not piecewise.is_finite(p)), None)
    own = {} if broken is None else {"found": [worker.members.rank, broken]}
    first = yield from decide_together(
        worker, own, lambda infos: next((i for i in infos if "found" in i), {}), worker.round
    )
    if first:
        rank, name = first["found"]
        raise NonFiniteError([(rank, name)], worker.round)


def judge(infos: list[Info]) -> Info:
    """Returns how the ranks end, given whether each one's program has written to the model.

    Example:
        >>> judge([{"written": True, "sum": 1}, {"written": True, "sum": 2}])
        {'way': 'mean'}
    """
    wrote = [info.get("written") is True for info in infos]
    if not any(wrote):
        return {"way": "round"}
    if len({info.get("sum") for info in infos}) == 1:
        return {"way": "same"}
    if all(wrote):
        return {"way": "mean"}
    # This happens when a checkpoint is on the first machine's disk alone.
    return {"way": "first" if wrote[0] else "differ"}
