"""What one worker keeps between rounds: settings, its place, its model, and their state."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from thinwire import advice, flat, host, kernels
from thinwire.errors import ConfigError
from thinwire.exchange import ExchangeState, RoundContext
from thinwire.flat import Spans
from thinwire.fragments import Fragment, check_length, fragments_of, joined, whole_model
from thinwire.kernels.selfcheck import usable
from thinwire.keys import Key
from thinwire.membership import Membership
from thinwire.model import Change, Given, SharedBuffers, TrackedModel
from thinwire.round import RoundState
from thinwire.settings import Settings
from thinwire.site import Named, Site, as_one
from thinwire.stats import Stats
from thinwire.transport import CommCoroutine, DistributedTransport
from thinwire.wire.frame import CALLED, Address

R = TypeVar("R")


class Worker:
    """One worker, as it is between two rounds. A round reads it, and changes it at its end.

    `Joining` makes it complete: it finds the worker's place, and agrees with the others.

    Args:
        given: the model or its parameters.
        inner: the optimizer that takes the local steps.
        settings: how its rounds work.

    Attributes:
        members: its place among the others.
        tracked: the tensors that the rounds move.
        shared: the buffers that all workers share.
        spans: how this worker's part of those tensors is laid out.
        parts: the fragments of the model that take turns; one if each round moves all of it.
        state: the anchor, and what exchange and outer step keep.
        ahead: whether the model holds local steps that no round has sent, or a late one will bring.
        change: what the program has changed in the model since the last round.
        lr: the learning rate when the last round began.
        refused: rounds that have failed one after another because of a NaN or an infinity.
        stats: bytes so far, by kind of frame.
        agreed_settings, tensors: as plain data, what all ranks must share.
        still: the tensors that no round moves, and `sums` their checksums.
        reads_own: whether `state_dict` of the model returns this worker's own tensors.
    """

    members: Membership
    tracked: TrackedModel
    shared: SharedBuffers
    spans: Spans
    parts: tuple[Fragment, ...]
    state: RoundState
    device: torch.device
    agreed_settings: dict[str, Any]
    tensors: list[list[str]]
    still: Named
    sums: list[list[str]]

    def __init__(self, given: Given, inner: torch.optim.Optimizer, settings: Settings) -> None:
        self.given, self.inner, self.settings = given, inner, settings
        self.stats, self.unsent = Stats(), advice.Unsent()
        self.progress: advice.Progress | None = None
        self.change: Change | None = None
        self.ahead, self.lr, self.refused = False, 0.0, 0
        self.reads_own = False

    # Its place among the others.

    @property
    def site(self) -> Site:
        """The ranks that hold this replica."""
        return self.members.site

    @property
    def place(self) -> tuple[int, int]:
        """This worker's rank and N."""
        return self.members.rank, self.members.N

    @property
    def at_site(self) -> Address:
        """This rank's address in messages inside its site."""
        # A rank whose settings are broken has no state, and reports them before the first round.
        round = 0 if self.members.problem else self.round
        return Address(self.members.site_run, round, self.site.rank)

    @property
    def has_others(self) -> bool:
        """Whether this worker trains one model with others."""
        alone = self.members.N == self.site.size == 1
        return not alone or self.settings.exchange.sync_mode == "asynchronous"

    @property
    def notes(self) -> list[str]:
        """What the exchange has chosen for this group by itself, and why."""
        return self.settings.exchange.notes_for(self.settings.compressor, self.members.N)

    def run_coroutine(self, coroutine: CommCoroutine[R]) -> R:
        """Runs a coroutine over this worker's transports; see `Membership.run_coroutine`."""
        return self.members.run_coroutine(coroutine, self.stats)

    def abort(self) -> None:
        """Ends the waits of a round that runs in another thread."""
        self.members.abort()

    def as_one(self, coroutine: CommCoroutine[R]) -> CommCoroutine[R]:
        """Runs a coroutine with other sites; if it fails on a rank of this site, it does on all."""
        return as_one(coroutine, self.site, self.at_site)

    # Its model.

    @property
    def named(self) -> Named:
        """The tensors that the rounds move, as this rank holds them."""
        return self.tracked.named

    @property
    def params(self) -> list[Tensor]:
        """This rank's parts of those tensors, in the model's own memory."""
        return self.site.pieces(self.named)

    def lay_out(self, named: Named) -> None:
        """Sets the tensors that the rounds move from now on."""
        settings, spans = self.settings, self.site.spans(named)
        check_length(spans.sizes, settings.fragments)
        settings.exchange.check(settings.compressor, spans)
        self.spans = spans
        self.tracked.take(named)
        sizes = [p.numel() for _, p in named]
        turns = settings.in_turns
        self.parts = fragments_of(spans, sizes, settings.fragments) if turns else whole_model(spans)

    def take_in(self, tracked: TrackedModel, buffers: Named) -> None:
        """Starts at round 0 from these tensors, with nothing left to send."""
        self.tracked = tracked
        self.lay_out(tracked.named)
        settings, params = self.settings, self.params
        on_device = settings.exchange.on_device and settings.outer_on == "model"
        # If the device cannot run its kernels, this shows now and not in the first round.
        self.device = usable(flat.common_device(params) if on_device else host.CPU)
        kernels.active(self.device)
        if isinstance(self.members.transport, DistributedTransport):
            self.members.transport.work_on(self.device)
        self.shared = SharedBuffers(buffers, self.site, settings.buffers, self.device)
        self.lr = self.learning_rate()
        self.restart(flat.read(params, device=self.device))

    def restart(self, anchor: Tensor) -> None:
        """Starts at round 0 from these parameters."""
        self.write(anchor)
        # This frees the old state before the new one is made.
        self.state = RoundState(anchor, {}, {}, 0)
        exchange, outer, ctx = self.settings.exchange, self.settings.outer, self.ctx()
        if not self.settings.in_turns:
            self.state = RoundState(anchor, exchange.init(ctx), outer.init(anchor), 0)
            return
        dtypes = {"residual": getattr(torch, self.settings.residual)}
        held = joined(self.parts, lambda p: exchange.init(replace(ctx, spans=p.spans)), dtypes)
        outer_state = joined(self.parts, lambda p: outer.init(anchor[p.entries]), {})
        self.state = RoundState(anchor, held, outer_state, 0)

    def write(self, anchor: Tensor) -> None:
        """Writes a vector into the parameters."""
        flat.write(anchor, self.params)
        self.tracked.written()

    def write_anchor(self) -> None:
        """Writes the anchor into the parameters, unless local steps were done since the round."""
        if not self.ahead:
            self.write(self.state.anchor)

    def hand_on(self) -> CommCoroutine[None]:
        """Copies the part that each rank of this site has written to the site's other ranks."""
        if self.site.size > 1:
            tensors = [*(p for _, p in self.named), *self.shared.whole]
            yield from self.site.hand_on(tensors, self.at_site)
            self.tracked.written()

    def learned(self) -> Tensor:
        """Returns how far local steps have moved the parameters from the anchor, (d,) float32."""
        return flat.difference(self.state.anchor, self.params)

    def learning_rate(self) -> float:
        """Returns the highest learning rate of the inner optimizer's groups."""
        return max((float(g["lr"]) for g in self.inner.param_groups if "lr" in g), default=0.0)

    def state_of(self, model: nn.Module) -> dict[str, Any]:
        """Returns a model's state as this worker holds it, with its local steps."""
        exported, self.reads_own = self.unsent.exported, True
        try:
            return model.state_dict()
        finally:
            self.unsent.exported, self.reads_own = exported, False

    # The state of its rounds.

    @property
    def round(self) -> int:
        """Rounds done."""
        return self.state.round

    @property
    def anchor(self) -> Tensor:
        """The parameters all workers hold since the last round, (d,) float32; do not write.

        It lives on the parameters' CUDA device where they share one, and else on the CPU.
        """
        return self.state.anchor

    @property
    def agreed(self) -> Tensor:
        """This rank's part of the agreed model, (d,) float32: a master's own, else the anchor."""
        return self.settings.exchange.agreed(self.state.anchor, self.state.exchange_state)

    @property
    def residual(self) -> Tensor | None:
        """What this worker has not sent yet, (d,) float32, or None where feedback is off."""
        held = self.state.exchange_state.get("residual")
        return None if held is None else held.float()

    def books(self) -> dict[str, Tensor]:
        """Returns this worker's books so far; see `Ledger`.

        Raises:
            ConfigError: this worker has no ledger.
        """
        if self.settings.ledger is None:
            raise ConfigError("this worker keeps no books; give LocalSGD a ledger=Ledger()")
        exchange, held = self.settings.exchange, self.state.exchange_state
        return self.settings.ledger.closed(exchange, held, self.members.N)

    def key(self, round: int | None = None) -> Key:
        """Returns this worker's key for the random draws of a round, by default the next."""
        round = self.round if round is None else round
        return Key(self.settings.seed, round, self.members.rank, shard=self.site.rank)

    def ctx(self, part: Fragment | None = None, called: bool = False) -> RoundContext:
        """Returns the context of the next round.

        Args:
            part: the fragment that it moves; None for the whole model.
            called: whether `sync()` started it, and not the H-th local step.
        """
        settings, run = self.settings, self.members.run
        if called and settings.in_step and self.members.elastic is None:
            # If another rank reaches this round by its H-th step, this mark shows it, and the error
            # can say so.
            run ^= CALLED
        spans = self.spans if part is None else part.spans
        return RoundContext(
            *self.place, self.round, self.key(), settings.compressor, spans, run,
            H=settings.H, called=called, device=self.device, fragments=settings.fragments,
            rate=getattr(self.members.transport, "rate", 0.0),
        )  # fmt: skip

    def capture(self) -> tuple[RoundState, Tensor]:
        """Returns (round state, shared buffers), which `restore` accepts."""
        return self.state, self.shared.agreed

    def restore(self, state: RoundState, buffers: Tensor) -> None:
        """Continues from a state that another worker made; local steps count from 0 again.

        Args:
            state: the round state to take over.
            buffers: (b,) float32, the model's shared buffers; empty where buffers stay local.
        """
        self.write(state.anchor)
        self.shared.take_up(buffers)
        self.state, self.ahead, self.change = state, False, None

    def fast_forward(self, round: int, exchange_state: ExchangeState) -> None:
        """Jumps to a round, with these values in place of the exchange's first ones.

        Args:
            round: the current round, for a worker that joins late or again.
            exchange_state: values by name, as the exchange keeps them.
        """
        own = {**self.state.exchange_state, **exchange_state}
        self.state = replace(self.state, round=round, exchange_state=own)
