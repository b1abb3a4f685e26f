"""Which tensors of a model the rounds move, and how the program changes them during a run.

A program may load weights after `LocalSGD` was made, freeze a layer, unfreeze another, or give the
inner optimizer more parameters. `TrackedModel` looks for that before each local step. The ranks
compare their changes at the next round; see `follow_changes` in between_rounds.py.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from thinwire import flat, host, kernels, piecewise
from thinwire.advice import objects_of
from thinwire.compress import Identity
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.exchange import NoFeedback, RoundContext, Server
from thinwire.exchange.agree import DIGEST, ROOT, Info, digests
from thinwire.exchange.base import tensor_name
from thinwire.exchange.failure import ABORT_BODY, decode_abort, encode_abort
from thinwire.flat import Spans
from thinwire.round import RoundState
from thinwire.settings import Buffers
from thinwire.site import Named, Site, is_sharded, local
from thinwire.transport import CommCoroutine, Recv, Send
from thinwire.transport.base import sendrecv
from thinwire.wire.frame import BUFFER_PART, HEADER, Kind, unseal

Given = nn.Module | Iterable[Tensor] | Iterable[tuple[str, Tensor]]


def tensors_of(given: Given) -> Named:
    """Returns all named tensors, each once; for a module also its buffers.

    Args:
        given: a module, parameters, or (name, parameter) pairs.
    """
    if isinstance(given, nn.Module):
        return [*given.named_parameters(), *given.named_buffers()]
    named: dict[int, tuple[str, Tensor]] = {}
    for number, item in enumerate(given):
        name, p = item if isinstance(item, tuple) else (f"param{number}", item)
        if not isinstance(p, Tensor):
            raise ConfigError(f"LocalSGD takes a module or its parameters, not {p!r}")
        named.setdefault(id(p), (name, p))
    return list(named.values())


def named_parameters(given: Given) -> Named:
    """Returns the named parameters that take part: those that require a gradient."""
    own = given.named_parameters() if isinstance(given, nn.Module) else given
    return [(name, p) for name, p in tensors_of(own) if p.requires_grad]


def trained_parameters(given: Given, inner: torch.optim.Optimizer) -> Named:
    """Returns the named parameters that the inner optimizer steps now, in the order of the model.

    Args:
        given: what `LocalSGD` was given.
        inner: its groups may have gained parameters since, and layers may have been frozen.
    """
    groups = [p for group in inner.param_groups for p in group["params"] if p.requires_grad]
    stepped = {id(p) for p in groups}
    named = [(name, p) for name, p in tensors_of(given) if id(p) in stepped]
    known = {id(p) for _, p in named}
    added = [p for p in groups if id(p) not in known]
    return [*named, *((f"added{number}", p) for number, p in enumerate(added))]


def gathers_weights(given: Given) -> list[Any]:
    """Returns the FSDP2 modules that may still hold whole weights, gathered by all-gather.

    They hold them after an evaluation, since no backward pass followed. Until `reshard()` is called
    on each, their parameters are not shards.
    """
    fsdp = sys.modules.get("torch.distributed.fsdp")
    kind = getattr(fsdp, "FSDPModule", None)
    # Without a process group nothing is sharded, and to look through all objects takes a while.
    if kind is None or not dist.is_initialized():
        return []
    if isinstance(given, nn.Module):
        return [module for module in given.modules() if isinstance(module, kind)]
    # From parameters alone one cannot tell which modules hold them; to gather again costs little.
    return objects_of(kind)


def named_still(given: Given, buffers: bool) -> Named:
    """Returns the tensors that no round moves: frozen parameters and, if asked, a module's buffers.

    Tensors of special classes, as quantized weights often are, are left out: only their class knows
    how to read their bytes.
    """
    still = [(name, t) for name, t in tensors_of(given) if not t.requires_grad]
    still = [(name, t) for name, t in still if is_sharded(t) or _is_plain(t)]
    return [(name, t) for name, t in still if buffers or isinstance(t, nn.Parameter)]


def check_same(named: Named, inner: torch.optim.Optimizer) -> None:
    """Raises a ConfigError unless the inner optimizer steps exactly these parameters."""
    given = {id(p) for _, p in named}
    stepped = {id(p) for g in inner.param_groups for p in g["params"] if p.requires_grad}
    missing = [name for name, p in named if id(p) not in stepped]
    if missing and any(is_sharded(p) for _, p in named) and stepped - given:
        raise ConfigError(
            f"the inner optimizer steps whole tensors instead of {', '.join(missing[:5])}: it was "
            "made while FSDP2 modules held whole weights, as after an evaluation. Call reshard() "
            "of each such module, then make the optimizer"
        )
    if missing:
        raise ConfigError(
            f"the inner optimizer does not step {', '.join(missing[:5])}: give it the same "
            "parameters as LocalSGD, or freeze those with requires_grad_(False)"
        )
    if stepped - given:
        raise ConfigError(
            f"the inner optimizer steps {len(stepped - given)} tensors that LocalSGD was not "
            "given: they would become different on each rank; give both the same parameters"
        )
    bad = [f"{name} ({p.dtype})" for name, p in named if not p.is_floating_point()]
    if bad or not named:
        raise ConfigError(
            f"LocalSGD averages floating-point parameters, but got {', '.join(bad) or 'none'}"
        )


def check_model(named: Named) -> None:
    """Raises a ConfigError unless training can start from this model: finite, floating-point."""
    if not sum(t.numel() for _, t in named):
        raise ConfigError("the model has no parameters that require a gradient")
    for name, t in named:
        if not t.is_floating_point():
            raise ConfigError(f"{name!r} of the model is {t.dtype}; give floating-point parameters")
    check_finite(named)


def check_finite(named: Named) -> None:
    """Raises a ConfigError if a parameter holds a NaN, an infinity, or no values at all."""
    for name, t in named:
        held = local(t)
        if type(held) in (Tensor, nn.Parameter) and held.is_meta:
            raise ConfigError(
                f"{name!r} of the model is on the meta device and holds no values yet: call "
                "model.to_empty(device=...) and load or initialise its weights first"
            )
        if not piecewise.is_finite(held):
            raise ConfigError(f"{name!r} of the model holds a NaN or an infinity")


def unwrapped(described: list[list[str]]) -> list[list[str]]:
    """Returns descriptions of tensors with the names they have in the unwrapped model.

    `torch.compile`, activation checkpointing and `DistributedDataParallel` put prefixes before the
    names of the tensors they wrap.

    Example:
        >>> unwrapped([["_orig_mod.weight", "(3,)"], ["module.bias", "(1,)"]])
        [['weight', '(3,)'], ['bias', '(1,)']]
    """
    return [[unwrapped_name(name), *rest] for name, *rest in described]


WRAPPERS = ("_orig_mod.", "_checkpoint_wrapped_module.", "_fsdp_wrapped_module.")
"""Prefixes that wrappers put into tensor names, anywhere in a model."""


def unwrapped_name(name: str) -> str:
    """Returns a tensor's name without the prefixes of wrappers."""
    for wrapper in WRAPPERS:
        name = name.replace(wrapper, "")
    while name.startswith("module."):
        name = name.removeprefix("module.")
    return name


def described(named: Named, part: str, site: Site | None = None) -> list[list[str]]:
    """Returns name, shape, dtype and part of each tensor, in the form that ranks compare.

    Args:
        named: the tensors.
        part: the part of the model: "parameter", "buffer" or "frozen".
        site: if it has several ranks, adds which entries this rank exchanges.
    """
    info = [[n, str(tuple(t.shape)), str(t.dtype).removeprefix("torch."), part] for n, t in named]
    if site is None or site.size == 1:
        return info
    parts = [site.part(t) for _, t in named]
    kinds = {True: "entries", False: "cells"}
    return [[*i, f"{kinds[p.by_rows]} {p.low}:{p.high}"] for i, p in zip(info, parts, strict=True)]


def summed(still: Named) -> list[list[str]]:
    """Returns `described` for each tensor that no round moves, with its checksum."""
    parts = ["frozen" if isinstance(t, nn.Parameter) else "buffer" for _, t in still]
    return [
        [*described([named], part)[0], f"{piecewise.checksum(local(named[1])):08x}"]
        for named, part in zip(still, parts, strict=True)
    ]


def _is_plain(t: Tensor) -> bool:
    plain = type(t) in (Tensor, nn.Parameter)
    return plain and t.layout == torch.strided and not t.is_quantized and not t.is_meta


ALONE = Site()


@dataclass(frozen=True, eq=False)
class Change:
    """The tensors from which rounds continue after a program's change of the model.

    Args:
        named: the tensors that train now, by name.
        start: (d,) float32, their values when the local steps began.
        loaded: the names of tensors whose values differ from what the last round left.
        site: this rank's site; `start` holds only the entries that this rank exchanges.
    """

    named: Named
    start: Tensor
    loaded: tuple[str, ...] = ()
    site: Site = ALONE

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the tensors that train now."""
        return tuple(name for name, _ in self.named)

    def left(self, old: Named) -> Named:
        """Returns those of the old tensors that no longer train."""
        stay = {id(p) for _, p in self.named}
        return [(name, p) for name, p in old if id(p) not in stay]

    def described(self, old: Sequence[str]) -> str:
        """Returns in words what has changed, compared with the old names."""
        joined = [name for name in self.names if name not in old]
        left = [name for name in old if name not in self.names]
        kinds = ((self.loaded, "was written to"), (joined, "began to train"), (left, "was frozen"))
        info = [f"tensor {names[0]!r}{_more(names)} {what}" for names, what in kinds if names]
        return " and ".join(info) or "nothing has changed"

    def to_json(self, old: Named) -> dict[str, Any]:
        """Returns what `compare_changes` needs from this rank."""
        left, site = self.left(old), self.site
        return {
            "tensors": described(self.named, "parameter", site),
            "start": digests(self.start, site.spans(self.named)),
            "what": self.described([name for name, _ in old]),
            "left": digests(flat.read(site.pieces(left)), site.spans(left)),
        }


class TrackedModel:
    """Finds out whether a model is still as the last round left it.

    Args:
        given: the model or the parameters that `LocalSGD` was given.
        inner: the inner optimizer.
        site: this rank's site, in which it exchanges a part of each tensor.

    Attributes:
        named: the tensors that the rounds move, by name, as agreed between all ranks.
    """

    def __init__(self, given: Given, inner: torch.optim.Optimizer, site: Site = ALONE) -> None:
        self._given, self._inner, self._site = given, inner, site
        self.named: Named = named_parameters(given)
        self.fresh = True
        self._stepped: list[int] = []
        self._written: list[tuple[int, int, int]] = []
        self._gathers = gathers_weights(given)

    def take(self, named: Named) -> None:
        """Sets the tensors that the rounds move from now on."""
        self.named, self._stepped, self._written = named, [], []

    def written(self) -> None:
        """Notes that the tensors hold a round's result, so that later writes count as changes."""
        for module in self._gathers:
            # The weights it had gathered for an evaluation are older than this.
            module.reshard()
        self._written = self._stamps()

    def learned(self) -> None:
        """Notes that local steps have written to the tensors, which is no change by the program."""
        self.fresh = False
        self.written()

    def look(self, anchor: Tensor, between_rounds: bool, before: Change | None) -> Change | None:
        """Returns what the program has changed since the last look, combined with `before`.

        Args:
            anchor: (d,) float32, the result of the last round.
            between_rounds: whether no local step was taken since the round. Only then must the
                model still equal the anchor: what a program writes later counts as learned, such as
                weights that it clips after each step.
            before: the change that an earlier look before the same round has found.
        """
        change, stepped = before, self._trainable()
        if stepped != self._stepped:
            self._stepped = stepped
            old = change or Change(self.named, anchor, site=self._site)
            named = trained_parameters(self._given, self._inner)
            if [id(p) for _, p in named] != [id(p) for _, p in old.named]:
                change = Change(named, _joined(old, named), old.loaded, self._site)
        if between_rounds and (loaded := self._loaded(anchor)):
            named = change.named if change else self.named
            start = flat.read(self._site.pieces(named), device=anchor.device)
            change = Change(named, start, loaded, self._site)
        self.fresh = False
        return change

    def change_to(self, names: Sequence[str], device: torch.device) -> Change:
        """Returns the change after which the rounds move the named tensors, as they are now.

        Raises:
            ConfigError: the model has no such tensor.
        """
        known = dict(tensors_of(self._given))
        known |= dict(trained_parameters(self._given, self._inner))
        if missing := [name for name in names if name not in known]:
            raise ConfigError(
                f"this state was saved when tensor {missing[0]!r} was trained, but the inner "
                "optimizer does not hold that tensor; add its group before loading the state"
            )
        named = [(name, known[name]) for name in names]
        start = flat.read(self._site.pieces(named), device=device)
        return Change(named, start, site=self._site)

    def _loaded(self, anchor: Tensor) -> tuple[str, ...]:
        """Returns the names of the tensors that no longer equal the anchor."""
        stamps = self._stamps()
        # Before the first step each value is compared: many ways to load weights, such as
        # `p.data.copy_`, do not raise the version counter.
        touched = [
            t
            for t, stamp in enumerate(stamps)
            if self.fresh or t >= len(self._written) or stamp != self._written[t]
        ]
        self._written = stamps
        if not touched:
            return ()
        starts = self._site.spans(self.named).starts.tolist()
        loaded = []
        for t in touched:
            name, p = self.named[t][0], self._site.piece(self.named[t][1])
            held = anchor[starts[t] : starts[t + 1]].view(p.shape)
            if not piecewise.equal(held, p):
                loaded.append(name)
        return tuple(loaded)

    def _stamps(self) -> list[tuple[int, int, int]]:
        # For a sharded tensor both versions count: a write to the whole tensor does not raise the
        # version of this rank's shard.
        both = ((p, local(p)) for _, p in self.named)
        return [(p._version, held._version, held.data_ptr()) for p, held in both]

    def _trainable(self) -> list[int]:
        groups = self._inner.param_groups
        return [id(p) for group in groups for p in group["params"] if p.requires_grad]


def compare_changes(infos: list[Info]) -> Info:
    """Returns an error about the first rank that differs from rank 0, and if frozen tensors differ.

    Args:
        infos: what `Change.to_json` returned on each rank, in rank order.
    """
    root = infos[0]
    error = None
    for rank, info in enumerate(infos):
        if error is None and (where := _difference(root, info)) is not None:
            error = (
                f"rank {rank} and rank 0 no longer train the same model: they differ in {where}. "
                f"Since the last round, on rank {rank} {info.get('what')}; on rank 0 "
                f"{root.get('what')}. Load, freeze or add the same tensors on all ranks, between "
                "two rounds"
            )
    return {"error": error, "apart": len({str(info.get("left")) for info in infos}) > 1}


def _difference(root: Info, other: Info) -> str | None:
    if "problem" in other:
        return str(other["problem"])
    ours, theirs = root["tensors"], other["tensors"]
    for tensor in [*ours, *theirs]:
        if ours.count(tensor) != theirs.count(tensor):
            return f"whether and how tensor {tensor[0]!r} trains"
    for number, (name, *_) in enumerate(ours):
        at = slice(number * DIGEST, (number + 1) * DIGEST)
        if root["start"][at] != other["start"][at]:
            return f"the values of tensor {name!r}"
    return None


def _more(names: Sequence[str]) -> str:
    return f" (and {len(names) - 1} more)" if len(names) > 1 else ""


def _joined(old: Change, named: Named) -> Tensor:
    """Returns where local steps began on these tensors; new ones start as they are."""
    site = old.site
    starts = split(old.start, old.named, site)
    start = host.empty(site.spans(named).d, device=old.start.device)
    for (_, p), piece in zip(named, split(start, named, site).values(), strict=True):
        piece.copy_(starts[id(p)] if id(p) in starts else site.piece(p).detach().reshape(-1))
    return start


def split(vector: Tensor, named: Named, site: Site = ALONE) -> dict[int, Tensor]:
    """Returns the pieces of a flat vector by the identity of their tensors."""
    # Not by name: a program may pass the parameters of two models, each with a "weight".
    pieces = torch.split(vector, list(site.spans(named).sizes))
    return {id(p): piece for (_, p), piece in zip(named, pieces, strict=True)}


def carried(state: RoundState, old: Named, change: Change) -> RoundState:
    """Returns a round's state for changed tensors: old ones keep their values, new ones get zeros.

    Args:
        state: over the old tensors.
        old: the tensors that the state covers, by name.
        change: the tensors from now on, and their first values.
    """
    d = len(state.anchor)

    def moved(held: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {n: over(v) if v.shape == (d,) and v.is_floating_point() else v
                for n, v in held.items()}  # fmt: skip

    def over(vector: Tensor) -> Tensor:
        pieces = split(vector, old, change.site)
        new = host.zeros(len(change.start), vector.device)
        for tensor, piece in split(new, change.named, change.site).items():
            if tensor in pieces:
                piece.copy_(pieces[tensor])
        return new

    if [id(p) for _, p in old] == [id(p) for _, p in change.named]:
        return replace(state, anchor=change.start)
    return replace(
        state,
        anchor=change.start,
        exchange_state=moved(state.exchange_state),
        outer=moved(state.outer),
    )


# A model's buffers, such as BatchNorm statistics, if all ranks share them at every round.

LOG = logging.getLogger("thinwire")


def named_buffers(given: Given, buffers: Buffers) -> Named:
    """Returns the floating-point buffers that are shared at every round.

    Raises:
        ConfigError: buffers are to be shared, but only parameters were given.
    """
    if buffers == "local":
        return []
    if not isinstance(given, nn.Module):
        raise ConfigError(f"buffers={buffers!r} needs the model itself, not its parameters")
    # A buffer that holds an infinity from the start is a mask, not a statistic.
    shared = [(name, b) for name, b in given.named_buffers() if b.is_floating_point()]
    return [(name, b) for name, b in shared if piecewise.is_finite(b)]


class SharedBuffers:
    """The buffers that rounds share, and their last agreed values; local steps change them.

    Args:
        named: these buffers of the model, by name.
        site: the ranks that hold this replica; each exchanges a part of every tensor.
        how: "average", or "broadcast" for rank 0's values.
        device: the device on which rounds compute.

    Attributes:
        whole: those tensors.
        tensors: this rank's part of each, b entries in all, in the model's own memory.
    """

    def __init__(self, named: Named, site: Site, how: Buffers, device: torch.device) -> None:
        self.whole, self.tensors = [b for _, b in named], site.pieces(named)
        self.spans = Spans.of_tensors(
            [(name, own) for (name, _), own in zip(named, self.tensors, strict=True)]
        )
        self.agreed: Tensor
        self._how, self._device = how, device
        self.begin()

    def __len__(self) -> int:
        return len(self.tensors)

    def begin(self) -> None:
        """Takes the model's present values as the agreed ones."""
        self.agreed = self.read()

    def read(self) -> Tensor:
        """Returns the model's present values, (b,) float32."""
        return flat.read(self.tensors, device=self._device)

    def take_up(self, agreed: Tensor) -> None:
        """Writes agreed values, (b,) float32, into the model."""
        flat.write(agreed, self.tensors)
        self.agreed = agreed

    def agreed_of(self, buffer: Tensor) -> Tensor | None:
        """Returns a copy of a buffer with its last agreed values, or None if it is not shared."""
        parts = torch.split(self.agreed, list(self.spans.sizes)) if self.tensors else ()
        for tensor, part in zip(self.tensors, parts, strict=True):
            if tensor is buffer:
                return part.view(buffer.shape).to(buffer.device, buffer.dtype, copy=True)
        return None

    def round(
        self, ctx: RoundContext, mend: bool, own: Tensor | None = None
    ) -> CommCoroutine[Tensor]:
        """Returns the values on which the ranks agree, (b,) float32; `take_up` writes them.

        Args:
            ctx: of this round.
            own: (b,) float32, the model's values when the round began; None for the present ones.
            mend: sends the last agreed value in place of one that is not finite, as after a batch
                that overflowed, so that it neither spreads nor stays.

        Raises:
            NonFiniteError: a rank's buffers hold a NaN or an infinity; raised on every rank.
        """
        if not self.tensors:
            return self.agreed
        ctx = replace(ctx, compressor=Identity(), spans=self.spans, part=BUFFER_PART)
        own = self.read() if own is None else own
        if mend and not bool((fine := own.isfinite()).all()):
            LOG.warning(
                "rank %d, round %d: the model's buffers hold a NaN or an infinity; these entries "
                "get their last agreed values again", ctx.rank, ctx.round,
            )  # fmt: skip
            own = own.where(fine, self.agreed)
        if self._how == "broadcast":
            return (yield from _of_root(own, ctx))
        mean = Server(NoFeedback())
        shared, _ = yield from mean.round(torch.zeros_like(own), own, {}, ctx)
        return shared


def _of_root(own: Tensor, ctx: RoundContext) -> CommCoroutine[Tensor]:
    bound = HEADER + max(own.nbytes, ABORT_BODY)
    if ctx.rank != ROOT:
        (frame,) = yield from sendrecv(recvs=(Recv(ROOT, bound),))
        kind, body = unseal(frame, ctx.address(ROOT), Kind.VECTOR, Kind.REFUSAL)
        reader = ctx.reader(body, ROOT)
        if kind is Kind.REFUSAL:
            raise decode_abort(reader, ctx.round)
        theirs = reader.floats(len(own), "buffers")
        reader.end()
        return host.to_device(theirs, ctx.device)
    error, frame = None, ctx.seal(Kind.VECTOR, host.bytes_of(own))
    broken = kernels.active(ctx.device).first_nonfinite(own, ctx.spans.starts)
    if broken >= 0:
        error = NonFiniteError([(ROOT, tensor_name(ctx, broken))], ctx.round)
        frame = ctx.seal(Kind.REFUSAL, encode_abort(error))
    yield from sendrecv(tuple(Send(other, frame, bound) for other in range(1, ctx.N)))
    if error is not None:
        raise error
    return own
