"""Shares all of a model's buffers in every round. See statistics.py for the default behavior."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from thinwire import kernels
from thinwire.algorithm.compress import Identity
from thinwire.algorithm.exchange import NoFeedback, RoundContext, Server
from thinwire.algorithm.exchange.consensus import ROOT
from thinwire.algorithm.exchange.context import tensor_name
from thinwire.algorithm.exchange.failure import ABORT_BODY, decode_abort, encode_abort
from thinwire.algorithm.serialization.frame import BUFFER_PART, HEADER, Address, Kind, unseal
from thinwire.base import flat, host, piecewise
from thinwire.base.flat import Spans
from thinwire.base.private_apis.torch import own_buffers
from thinwire.base.warning import log_warning, warn_once
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.local_steps.worker.parameters import Given
from thinwire.local_steps.worker.settings import Buffers
from thinwire.local_steps.worker.site import Named, Site, fail_together
from thinwire.transport.ranks import CommCoroutine, Recv, Send
from thinwire.transport.ranks.base import sendrecv


def named_buffers(given: Given, buffers: Buffers) -> Named:
    """Returns the floating-point buffers that "average" and "broadcast" share at every round.

    Raises:
        ConfigError: buffers are to be shared, but only parameters were given.
    """
    if buffers in ("auto", "local"):
        return []
    if not isinstance(given, nn.Module):
        raise ConfigError(f"buffers={buffers!r} needs the model itself, not its parameters")
    # A buffer that holds an infinity from the start is a mask, not a statistic.
    shared = [(name, b) for name, b in given.named_buffers() if b.is_floating_point()]
    return [(name, b) for name, b in shared if piecewise.is_finite(b)]


class SharedBuffers:
    """The buffers that rounds share, and their last global values; local steps change them.

    Args:
        named: the model's shared buffers, by name.
        site: the ranks that hold this replica; each exchanges a part of every tensor.
        how: "average", or "broadcast" for rank 0's values.
        device: the device on which rounds compute.
        given: the model, which may assign new tensors to these buffers.
    """

    _places: Sequence[tuple[nn.Module, str, Tensor]] = ()

    def __init__(
        self, named: Named, site: Site, how: Buffers, device: torch.device, given: Given = ()
    ) -> None:
        shared, modules = (
            {id(b) for _, b in named},
            given.modules() if isinstance(given, nn.Module) else (),
        )
        held = ((m, name, b) for m in modules for name, b in own_buffers(m).items())
        self._places = [(m, name, b) for m, name, b in held if b is not None and id(b) in shared]
        self._whole, self._tensors = [b for _, b in named], site.pieces(named)
        self.spans = Spans.of_tensors(
            [(name, own) for (name, _), own in zip(named, self.tensors, strict=True)]
        )
        self._site, self._how, self._device = site, how, device
        self.begin()

    @property
    def whole(self) -> list[Tensor]:
        """The shared buffers as whole tensors."""
        return self._whole

    @property
    def tensors(self) -> list[Tensor]:
        """Views of this rank's part of each shared buffer, b elements in total."""
        return self._tensors

    @property
    def agreed(self) -> Tensor:
        """The buffers' global values after the last round, (b,) float32."""
        return self._agreed

    @property
    def common(self) -> Tensor:
        """The buffer values that are sent to a worker that catches up."""
        return self._agreed

    def __len__(self) -> int:
        return len(self.tensors)

    def begin(self) -> None:
        """Adopts the model's current buffer values as the global ones."""
        self._agreed = self.read()

    def move(self, device: torch.device) -> None:
        """Moves the global values to the device on which rounds now compute."""
        self._device, self._agreed = device, self._agreed.to(device)

    def follow_assigned(self) -> None:
        """Reinstates shared tensors that the model has replaced, and copies in the new values."""
        now = (
            (m, name, old, dict(own_buffers(m).items()).get(name)) for m, name, old in self._places
        )
        # Clone first, since one buffer may have been assigned to another.
        assigned = [
            (m, n, old, new.detach().clone())
            for m, n, old, new in now
            if new is not None and new is not old
        ]
        for module, name, old, new in assigned:
            if (new.shape, new.dtype, new.device) == (old.shape, old.dtype, old.device):
                old.data.copy_(new)
                own_buffers(module)[name] = old
            else:
                warn_once(
                    "own-buffers",
                    f"the buffer {name!r} of a {type(module).__name__} has changed its shape, "
                    "dtype or device, so rounds no longer share it, and each rank has its own",
                )

    def loaded(self) -> None:
        """Does nothing when the script loads weights, since every round sends all buffers."""

    def were_reset(self) -> set[int]:
        """Returns the ids of statistics that the script has reset for recalibration; none here."""
        return set()

    def follow(self, modules: Iterable[nn.Module], named: Named) -> None:
        """Does nothing: if only parameters were given, their modules' buffers stay local."""

    def state_dict(self, copies: bool) -> dict[str, Any]:
        """Returns the buffers' entry for a worker's state; it is cloned only if `copies` is set."""
        return {"buffers": self.agreed.clone() if copies else self.agreed} if self else {}

    def load_state_dict(self, saved: Mapping[str, Any] | None) -> None:
        """Restores the global values from a worker's state; None keeps the group's values."""
        if self and saved is not None and "buffers" in saved:
            self.keep(saved["buffers"].to(self._device, copy=True))

    def read(self) -> Tensor:
        """Returns the model's current buffer values, (b,) float32."""
        return flat.read(self.tensors, device=self._device)

    def keep(self, agreed: Tensor) -> None:
        """Stores new global values, (b,) float32, without writing them into the model."""
        self._agreed = agreed

    def write(self, agreed: Tensor) -> None:
        """Stores new global values, (b,) float32, and writes them into the model."""
        flat.write(agreed, self.tensors)
        self._agreed = agreed

    def agreed_copies(self) -> dict[int, Tensor]:
        """Maps the id of each shared buffer to a copy that holds its last global values."""
        parts = flat.pieces(self.agreed, self.tensors) if self.tensors else ()
        pairs = zip(self.tensors, parts, strict=True)
        return {id(t): part.to(t.device, t.dtype, copy=True) for t, part in pairs}

    def at_finish(self, ctx: RoundContext, at: Address, first: bool) -> CommCoroutine[Tensor]:
        """Returns the final buffer values of a run in which the script has loaded weights.

        Args:
            ctx: the context of the next round.
            at: this rank's address in its site.
            first: whether all ranks take rank 0's weights.
        """
        return (yield from fail_together(self.round(ctx, mend=True), self._site, at))

    def round(
        self, ctx: RoundContext, mend: bool, own: Tensor | None = None
    ) -> CommCoroutine[Tensor]:
        """Exchanges the buffers, and returns the new global values, (b,) float32, for `write`.

        Args:
            ctx: the round's context.
            own: (b,) float32, the model's values when the round began; None for the current ones.
            mend: whether to send the last global value in place of a non-finite one, as after a
                batch that overflowed, so that it neither spreads nor persists.

        Raises:
            NonFiniteError: a rank's buffers hold a NaN or an infinity; raised on every rank.
        """
        if not self.tensors:
            return self.agreed
        ctx = replace(ctx, compressor=Identity(), spans=self.spans, part=BUFFER_PART)
        own = self.read() if own is None else own
        if mend and not bool((fine := own.isfinite()).all()):
            log_warning(
                "non-finite",
                "rank %d, round %d: the model's buffers hold a NaN or an infinity; these entries "
                "get their last global values again", ctx.rank, ctx.round,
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
