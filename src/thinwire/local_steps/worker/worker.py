"""`Worker`: one worker's state between rounds, and the model that this state belongs to."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import copy, deepcopy
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.algorithm.compress import ByTensor
from thinwire.algorithm.default_method.matrices import hidden_in
from thinwire.algorithm.default_method.non_iid import Skew
from thinwire.algorithm.default_method.rule import Method
from thinwire.algorithm.default_method.rule import Part as MethodPart
from thinwire.algorithm.default_method.sparse_momentum import advance_momentum
from thinwire.algorithm.exchange import Auto, ExchangeState, Gather, RoundContext
from thinwire.algorithm.fragments import (
    Fragment,
    check_length,
    concatenated,
    split_into_fragments,
    whole_model,
)
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.outer import Evened
from thinwire.algorithm.serialization.frame import CALLED, Address
from thinwire.algorithm.stats import Stats
from thinwire.base import flat, host
from thinwire.base.arguments import of_kind
from thinwire.base.flat import ALL, Spans
from thinwire.base.rng import Key
from thinwire.base.schedules import Stages
from thinwire.base.streams import StreamLock
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.buffers import named_buffers
from thinwire.local_steps.worker.copies import AgreedCopies
from thinwire.local_steps.worker.devices import GpuBudget, StatePlacement
from thinwire.local_steps.worker.drift import Drift
from thinwire.local_steps.worker.earlier import as_stored
from thinwire.local_steps.worker.inner import InnerWatch
from thinwire.local_steps.worker.lead import Lead
from thinwire.local_steps.worker.membership import Membership, RankInGroup
from thinwire.local_steps.worker.monitor import Monitor
from thinwire.local_steps.worker.parameters import (
    Given,
    Part,
    check_finite,
    check_same,
    convolutions_in,
    described,
    named_frozen,
    named_parameters,
    summed,
)
from thinwire.local_steps.worker.settings import OWNER, Settings, Source
from thinwire.local_steps.worker.shared_link import link_of
from thinwire.local_steps.worker.site import Named, Site, fail_together, local, real_shape
from thinwire.local_steps.worker.statistics import shared_buffers
from thinwire.local_steps.worker.summary import Summary, announce
from thinwire.local_steps.worker.unsent import Unsent
from thinwire.local_steps.worker.writes import (
    Change,
    TrackedModel,
    WriteWatch,
    carried,
    quantized_sums,
)
from thinwire.transport.ranks import CommCoroutine, DistributedTransport


class Worker:
    """Keeps one worker's state between two rounds, and keeps it consistent with the model.

    A round reads the state, and replaces it at its end. Only the worker's methods assign its
    attributes. Other tasks are delegated to `placement`, `writes` and `inner_watch`.

    Args:
        given: the model or its parameters.
        inner: the optimizer that takes the local steps.
        settings: the settings of the rounds.
        members: the worker's rank in the group, and its transports.

    Raises:
        ConfigError: the settings are wrong, or do not fit the model.

    Attributes:
        placement: knows which device holds `state`, and how much GPU memory is free.
        writes: checks the script's writes to the model.
        inner_watch: checks the inner optimizer, and updates the optimizer's own weights.
        tracked: the tensors that rounds update.
        shared: the buffers that are equal on all workers.
        copies: the global values of tensors that other ranks of this site also hold.
        lead: tracks which tensors are ahead of the anchor by a fraction of the residual.
        drift: corrects the gradients if the workers' data is non-IID.
        monitor: tracks how the anchor moves.
        spans: the layout of this rank's part of the tracked tensors.
        whole_spans: the layout of the whole tensors.
        convolutions: the indices of the tensors that are convolution kernels.
        parts: the model's fragments, which are exchanged in turn; one if the model is not split.
        state: the anchor, and the state of the exchange and of the outer step.
        ahead: whether the model holds local steps that are not in the anchor yet.
        change: the script's change to the model since the last round, if any.
        lr: the learning rate when the last round began.
        refused: the number of rounds in a row that have failed because of a NaN or an infinity.
        present: the number of workers in the last round; before the first, the group's limit.
        step_ratio: the number of steps that the script takes on one machine, divided by this run's.
        has_former_method: whether it uses the defaults of a stored run; see `resume_as`.
        stats: bytes so far, by kind of frame.
        unsent: counts the local steps that no round has sent, for a warning at the end.
        agreed_settings, tensors: the plain data that must be equal on all ranks.
        frozen: the tensors that no round updates. `sums` holds their checksums.
        quantized: the checksums of quantized weights, which are not among `frozen`.
        reads_own: whether `state_dict` of the model returns this worker's own tensors.
        summary: logs the end of the run, on the first rank.
        lock: held while a round overwrites `state`, so that no other thread copies half of it.
    """

    def __init__(
        self, given: Given, inner: torch.optim.Optimizer, settings: Settings, members: Membership
    ) -> None:
        self.given, self.inner, self.settings = given, inner, settings
        self.stats, self.unsent = Stats(), Unsent()
        self.summary: Summary | None = None
        self.step_ratio = 1.0
        self.lock = StreamLock()
        self.change: Change | None = None
        self.ahead, self.refused, self.reads_own = False, 0, False
        self.state = RoundState(host.empty(0), {}, {}, 0)
        self._widest, self.has_former_method = 4, False
        self._sparse: dict[int, int] = {}
        self.inner_watch = InnerWatch(inner, members.is_simulated)
        self.writes = WriteWatch(given, inner)
        self.start(members)

    def start(self, members: Membership) -> None:
        """Checks settings and model, and starts at round 0 in this group, from the parameters."""
        given, settings, site = self.given, self.settings, members.site
        self.members, self.present = members, members.size
        of_kind(OWNER, "optimizer", self.inner, torch.optim.Optimizer)
        settings.check(site.size)
        if isinstance(given, nn.Module):
            self.settings = settings = replace(settings, outer=settings.outer.for_model(given))
        named, buffers = named_parameters(given), named_buffers(given, settings.buffers)
        check_same(named, self.inner, isinstance(given, Part))
        check_finite(named)
        alone = members.fixed and not members.has_peers
        # A worker that joins a run later has buffers that were computed from other data.
        self.frozen: Named = [] if alone else named_frozen(given, buffers=members.fixed)
        self.sums, self.quantized = summed(self.frozen), {} if alone else quantized_sums(given)
        self.tensors = described(named, "parameter", site) + described(buffers, "buffer", site)
        self.agreed_settings = settings.to_json(members.N, site.size)
        if isinstance(settings.compressor, ByTensor):
            settings.compressor.check([name for name, _ in named])
        self.tracked = TrackedModel(given, self.inner, site)
        self.writes.start(members, self.tracked, self.frozen)
        budget = GpuBudget(() if members.is_simulated else [local(p) for _, p in named])
        self.inner_watch.budget = budget
        self.lead, self.monitor = Lead(site), Monitor()
        self.drift = Drift((), site, on_host=budget.is_measuring)
        self.lay_out(self.tracked.named)
        self.placement = StatePlacement(self.params, settings, budget)
        if isinstance(members.transport, DistributedTransport):
            members.transport.work_on(self.placement.card)
        self.shared = shared_buffers(given, buffers, site, settings, self.device)
        self.copies = AgreedCopies(site, self.device)
        self.copies.keep(self.moved)
        self.lr = self.learning_rate()
        self.restart(flat.read(self.params, device=self.device))

    def configure(self, source: Source, **changed: Any) -> None:
        """Changes settings during a run, and records `source` as their source.

        Raises:
            ConfigError: the new settings are invalid or conflict. Nothing is changed.
        """
        settings = self.settings.changed(source, **changed)
        settings.check(self.site.size)
        settings.exchange.check(settings.compressor, self.spans)
        self.settings = settings

    def follow(self, stages: Stages) -> None:
        """Uses this schedule for `H="auto"` from now on."""
        self.settings = replace(self.settings, H=stages)
        # The summary offers the schedule for repeating the run, which needs a fixed group.
        if self.summary is not None and self.members.fixed:
            self.summary.stages = stages

    def resume_as(self, saved: Mapping[str, Any]) -> bool:
        """Adopts the earlier defaults in a stored run's settings; returns whether there are any."""
        settings = as_stored(self.settings, saved)
        if settings is self.settings:
            return False
        self.take_settings(settings)
        self.has_former_method = True
        if self.members.is_first:
            log_warning(
                "older-version",
                "this run began with the outer step %s and H=%r, and continues with them. For "
                "today's method, start a new run from its model",
                type(settings.outer).__name__, settings.H,
            )  # fmt: skip
        return True

    def take_settings(self, settings: Settings) -> None:
        """Replaces the settings that all ranks share. The new ones must fit the current `state`."""
        self.settings, self.has_former_method = settings, False
        self.agreed_settings = settings.to_json(self.members.N, self.site.size)
        self.lay_out(self.named)

    def count_workers(self, n: int) -> None:
        """Records the number of workers in a round."""
        self.present = n

    def set_step_ratio(self, ratio: float) -> None:
        """Records that a single machine would take `ratio` times as many steps as this run."""
        self.step_ratio = ratio

    def announce(self, workers: str) -> None:
        """Logs the expected traffic now and the total at the end; `workers` is like "4 workers"."""
        self.summary = announce(self, workers)

    def count_in(self, stats: Stats) -> None:
        """Counts bytes and rounds in these counters from now on."""
        self.stats = stats

    # The group and the site.

    @property
    def site(self) -> Site:
        """The ranks that hold this replica."""
        return self.members.site

    @property
    def place(self) -> tuple[int, int]:
        """(rank, N) among the workers that make every call together; (0, 1) if they come and go."""
        return self.members.together[:2]

    @property
    def at_site(self) -> Address:
        """This rank's address in messages inside its site."""
        return Address(self.members.site_run, self.round, self.site.rank)

    @property
    def has_others(self) -> bool:
        """Whether this worker trains one model with others."""
        return self.members.has_peers or self.site.size > 1

    @property
    def is_synchronous(self) -> bool:
        """Whether all workers take part in every round, and end it with the same model."""
        return self.members.fixed and self.settings.in_step

    @property
    def notes(self) -> list[str]:
        """The exchange's automatic choices for this group, with reasons."""
        return self.notes_for(self.members.N)

    def notes_for(self, N: int) -> list[str]:
        """Returns the exchange's automatic choices for a round of N workers, with reasons."""
        return self.settings.exchange.notes_for(self.settings.compressor, N)

    def run_coroutine[R](self, coroutine: CommCoroutine[R]) -> R:
        """Runs a coroutine over this worker's transports; see `Membership.run_coroutine`."""
        return self.members.run_coroutine(coroutine, self.stats)

    def abort(self) -> None:
        """Interrupts the blocking calls of a round that runs in another thread."""
        self.members.abort()

    def fail_together[R](self, coroutine: CommCoroutine[R]) -> CommCoroutine[R]:
        """Runs a coroutine with other sites; a failure on one rank of this site raises on all."""
        return fail_together(coroutine, self.site, self.at_site)

    def on_each[R](self, act: Callable[[], R]) -> CommCoroutine[R]:
        """Calls `act` on each rank of this site; if it fails on one, all ranks raise its error."""

        def alone() -> CommCoroutine[R]:
            yield from ()
            return act()

        return self.fail_together(alone())

    def on_first(self, act: Callable[[], object]) -> CommCoroutine[None]:
        """Calls `act` on the first rank of this site; if it fails, all ranks raise its error."""
        yield from self.on_each(act if self.site.rank == 0 else lambda: None)

    # The model.

    @property
    def named(self) -> Named:
        """The tensors that rounds update, by name, as this rank holds them."""
        return self.tracked.named

    @property
    def params(self) -> list[Tensor]:
        """This rank's parts of the `named` tensors, in the model's own memory."""
        return self.site.pieces(self.named)

    @property
    def moved(self) -> list[Tensor]:
        """The parameters and buffers that rounds exchange; each rank of a site sends a part."""
        buffers = self.shared.whole if self.settings.shares_all_buffers else ()
        return [*(p for _, p in self.named), *buffers]

    def lay_out(self, named: Named) -> None:
        """Sets the tensors that rounds update from now on."""
        settings, spans = self.settings, self.site.spans(named)
        whole = Spans(spans.names, tuple(real_shape(p) for _, p in named))
        self.stats.shared = link_of(self.members, whole.d / max(1, spans.d))
        check_length(spans.sizes, settings.fragments)
        settings.exchange.check(settings.compressor, spans)
        self.spans: Spans = spans
        self.whole_spans, self.convolutions = whole, convolutions_in(self.given, named)
        self.tracked.take(named)
        self.monitor.lay_out(spans)
        if not self.drift.is_of(named):
            self.drift = Drift(named, self.site, self.drift.on_host)
        self.parts: tuple[Fragment, ...] = whole_model(spans)
        if settings.state_in_parts:
            self.parts = split_into_fragments(spans, whole.sizes, settings.fragments)

    @contextmanager
    def restored_on_error(self) -> Iterator[None]:
        """Restores the tensor layout and the round state if the `with` block fails."""
        named, before = self.named, (self.state, copy(self.lead), copy(self.monitor))
        try:
            yield
        except BaseException:
            self.lay_out(named)
            self.state, self.lead, self.monitor = before
            raise

    def note_change(self, change: Change) -> None:
        """Records a change by the script, which the next round reports to the other workers."""
        self.change = change
        self.writes.frozen.note_trained()
        self._keep_start(change)

    def _keep_start(self, change: Change) -> None:
        """Records loaded tensors, and tensors that begin to train, in `copies`."""
        stay = () if change.loaded and not self.ahead else {id(p) for _, p in self.named}
        self.copies.keep([p for _, p in change.named if id(p) not in stay])

    def note_replaced(self) -> None:
        """Handles a script that has replaced all weights, and continues training from them."""
        if (residual := self.state.exchange_state.get("residual")) is not None:
            # The unsent updates belong to the old weights.
            residual.zero_()
        self.lead.leave_out([p for _, p in self.named])

    def forget_change(self) -> None:
        """Drops the recorded change, so the script's writes count as part of the local update."""
        self.change = None

    def take_change(self, change: Change) -> None:
        """Makes the rounds continue with the tensors that the script now trains."""
        state = self.placement.narrowed(carried(self.state, self.named, change))
        self.writes.frozen.note_trained()
        if change is not self.change:
            self._keep_start(change)
        self.lead.leave_out([p for _, p in change.left(self.named)])
        self.lay_out(change.named)
        self.copies.retain(self.moved)
        self.state, self.change = state, None
        if change.loaded:
            self.shared.loaded()
        if self.summary is not None:
            # The summary compares the model with its start, which may have had other tensors.
            self.summary.forget_start()

    def start_again(self) -> None:
        """Restarts at round 0 from the model's current parameters, frozen tensors and buffers."""
        self.sums = summed(self.frozen)
        self.shared.begin()
        self.restart(flat.read(self.params, out=self.state.anchor))

    def restart(self, anchor: Tensor) -> None:
        """Starts at round 0 from these parameters."""
        self.write(anchor)
        # This frees the old state before the new one is made.
        self.state = RoundState(anchor, {}, {}, 0)
        self.state = self.first_state(anchor)
        self.monitor.forget()
        self.monitor.before_round(anchor)

    def first_state(self, anchor: Tensor) -> RoundState:
        """Returns the state of a run that starts from these parameters."""
        exchange, outer, ctx = self.settings.exchange, self.settings.outer, self.ctx()
        if not self.settings.state_in_parts:
            return RoundState(anchor, exchange.init(ctx), outer.init(anchor), 0)
        dtypes = {"residual": getattr(torch, self.settings.residual)}
        held = concatenated(
            self.parts, lambda p: exchange.init(replace(ctx, spans=p.spans)), dtypes
        )
        outer_state = concatenated(self.parts, lambda p: outer.init(anchor[p.entries]), {})
        return RoundState(anchor, held, outer_state, 0)

    def write(self, anchor: Tensor) -> None:
        """Writes a vector into the parameters."""
        flat.write(anchor, self.params)
        self.lead.shares.clear()
        self.tracked.written()
        self.writes.edits.ignores_next = True

    def moving(self, named: Named | None = None) -> AbstractContextManager[None]:
        """Returns a context in which rounds write to these parameters, by default to all.

        The inner optimizer's own weights are changed by the same amount.
        """
        self.writes.edits.ignores_next = True
        return self.inner_watch.moving(self.named if named is None else named)

    def write_anchor(self) -> None:
        """Writes the anchor into the parameters, unless local steps were done since the round."""
        if not self.ahead:
            self.write(self.state.anchor)

    def broadcast_in_site(self) -> CommCoroutine[None]:
        """Copies the part that each rank of this site has written to the site's other ranks."""
        if self.site.size > 1:
            tensors = [*(p for _, p in self.named), *self.shared.whole]
            yield from self.site.broadcast_in_site(tensors, self.at_site)
            self.copies.keep(self.moved)
            self.tracked.written()

    def gather_agreed_in_site(self) -> CommCoroutine[None]:
        """All-gathers the anchors of this site's ranks into `copies`; leaves the model alone."""
        pairs = zip(self.named, flat.pieces(self.agreed, self.params), strict=True)
        tensors, wholes = [], []
        for (_, p), rows in pairs:
            if (whole := self.copies.of(p)) is not None:
                self.site.piece(p, whole).copy_(rows)
                tensors.append(p)
                wholes.append(whole)
        yield from self.site.broadcast_in_site(tensors, self.at_site, wholes)

    def gather_residual_in_site(self, tensors: slice = ALL) -> CommCoroutine[None]:
        """All-gathers the residuals of this site's ranks; each needs all rows for its `lead`."""
        if self.site.size > 1 and isinstance(self.settings.outer, Evened):
            moved = [p for _, p in self.named[tensors]]
            yield from self.lead.gather_in_site(moved, self.residuals()[tensors], self.at_site)

    def residuals(self) -> Sequence[Tensor | None]:
        """Returns views of the residual in the shapes of `params`; None for each without one."""
        held = self.state.exchange_state.get("residual")
        return [None] * len(self.named) if held is None else flat.pieces(held, self.params)

    def write_agreed(self) -> None:
        """Writes the global model into the parameters and shared buffers, without communicating."""
        flat.write(self.agreed, self.params)
        self.shared.write(self.shared.agreed)
        self.copies.write(self.moved)
        self.tracked.written()

    def learned(self) -> Tensor:
        """Returns how far local steps have moved the parameters from the anchor, (d,) float32."""
        return flat.difference(self.state.anchor, self.params)

    def learning_rate(self) -> float:
        """Returns the highest learning rate of the inner optimizer's groups; 0 if none has one."""
        rates = (group.get("lr") for group in self.inner.param_groups)
        return max((float(lr) for lr in rates if lr is not None), default=0.0)

    def dense_bytes(self) -> tuple[int, int]:
        """Returns the bytes of this rank's part of the model, and of its gradient under DDP."""
        for _, p in self.named:
            if p.grad is not None and p.grad.is_sparse:
                self._sparse[id(p)] = flat.sparse_bytes(p.grad) // self.site.size
        each = [(p, n) for (_, p), n in zip(self.named, self.spans.sizes, strict=True)]
        gradient = (
            self._sparse.get(id(p), n * min(local(p).element_size(), self._widest)) for p, n in each
        )
        return sum(n * local(p).element_size() for p, n in each), sum(gradient)

    def compare_with_half_precision(self) -> None:
        """Records that the DDP baseline would send this model's gradients in 16 bits."""
        self._widest = 2

    def state_of(self, model: nn.Module) -> dict[str, Any]:
        """Returns a model's state dict with this worker's own weights, including local steps."""
        exported, self.reads_own = self.unsent.exported, True
        try:
            return model.state_dict()
        finally:
            self.unsent.exported, self.reads_own = exported, False

    def detach(self) -> None:
        """Makes the model's `state_dict` return its actual weights, since no round follows."""
        self.reads_own = True

    @property
    def may_overlap(self) -> bool:
        """Whether a round may run in a second thread. With MPS, that can abort the process."""
        return all(p.device.type != "mps" for _, p in self.named)

    # The default method.

    @property
    def shapes_updates(self) -> bool:
        """Whether the default method modifies updates. A single worker's are sent unchanged."""
        return isinstance(self.settings.outer, Evened) and self.present > 1

    @property
    def method(self) -> Method:
        """The default method for this model, optimizer and group; only valid with `Evened`."""
        outer = self.settings.outer
        assert isinstance(outer, Evened)
        inner = self.inner_watch.behaviour
        return Method(
            N=self.present,
            hidden=hidden_in(self.whole_spans, outer.plain, self.convolutions),
            gains=outer.gains,
            is_adaptive=inner.adaptive,
            takes_signs=inner.takes_signs,
            needs_plain_mean=bool(inner.doubt),
            fragments=len(self.parts),
            without=outer.without,
            step_ratio=self.step_ratio,
        )

    def uses(self, part: MethodPart) -> bool:
        """Returns whether the worker runs the default method, with this part enabled."""
        outer = self.settings.outer
        return isinstance(outer, Evened) and part not in outer.without

    @property
    def may_correct(self) -> bool:
        """Whether the settings allow drift correction for non-IID data."""
        # A bound promises that no worker moves the others further than its update does.
        bounded = getattr(self.settings.exchange, "bound", None) is not None
        return self.members.has_peers and self.uses("drift_correction") and not bounded

    @property
    def compares_updates(self) -> bool:
        """Whether the worker checks each round's updates for signs of non-IID data."""
        looks = self.members.has_peers and self.uses("drift_correction")
        in_step = self.is_synchronous or not self.members.fixed
        return looks and in_step and not self.sends_gradients

    @property
    def gathers(self) -> bool:
        """Whether this worker receives every worker's whole update, directly or via a store."""
        exchange = self.settings.exchange
        if isinstance(exchange, Auto):
            exchange = exchange.choose(self.settings.compressor, self.members.N)[0]
        return isinstance(exchange, Gather) or not self.members.fixed

    @property
    def sends_gradients(self) -> bool:
        """Whether each round has a frame for `Drift`; all workers give the same answer."""
        may_send = self.is_synchronous and self.may_correct and not self.gathers
        return may_send and self.monitor.skew is Skew.STRONG

    @property
    def announces_unlike_data(self) -> bool:
        """Whether this worker has detected non-IID data, and must tell the others."""
        return self.monitor.comparison.found

    def with_correction[R](
        self, closure: Callable[..., R] | None, scale: Tensor | None = None
    ) -> Callable[..., R] | None:
        """Corrects the gradients before an inner step, or returns a closure that does.

        `scale` is the factor of a `GradScaler` that is still in the gradients.
        """
        if not isinstance(self.settings.outer, Evened):
            return closure
        if closure is None:
            self._correct(scale)
            return None

        def corrected(*args: Any, **kwargs: Any) -> R:
            loss = closure(*args, **kwargs)
            self._correct(scale)
            return loss

        return corrected

    def _correct(self, scale: Tensor | None) -> None:
        self.drift.correct(scale)
        if self.uses("sparse_momentum"):
            advance_momentum(self.inner, self.present)

    # The round state.

    def stepped(self) -> None:
        """Records a local step, which no round has sent yet."""
        self.ahead = True
        self.placement.budget.step_ends()
        if self.members.is_first and self.members.has_peers:
            self.unsent.stepped()

    def all_sent(self) -> None:
        """Records that no local steps are left for a round to send."""
        self.ahead = False
        self.lead.shares.clear()
        self.inner_watch.decayed.clear()
        self.unsent.sent()

    def count_round(self, refused: bool) -> None:
        """Counts the rounds that have failed in a row because of a NaN or an infinity."""
        self.refused = self.refused + 1 if refused else 0

    def store(self, state: RoundState, lr: float | None = None, ahead: bool | None = None) -> None:
        """Sets the round state, without writing to the model.

        Args:
            state: the new state.
            lr: the learning rate when the last round began; None keeps the current value.
            ahead: whether the model holds local steps; None keeps the current value.
        """
        self.state = self.placement.narrowed(state)
        self.lr = self.lr if lr is None else lr
        self.ahead = self.ahead if ahead is None else ahead

    def move(self, device: torch.device, narrow: bool) -> None:
        """Moves the round state to a device; `narrow` casts the residual to bfloat16."""
        with self.lock:
            self.state = self.placement.move(self.state, device, narrow)
            if self.change is not None:
                self.change = replace(self.change, start=self.change.start.to(device))
            for each in (self.shared, self.copies, self.lead):
                each.move(device)

    @property
    def device(self) -> torch.device:
        """The device that holds `state`."""
        return self.placement.device

    @property
    def round(self) -> int:
        """The number of finished rounds."""
        return self.state.round

    @property
    def anchor(self) -> Tensor:
        """The parameters all workers hold since the last round, (d,) float32; do not write."""
        return self.state.anchor

    @property
    def agreed(self) -> Tensor:
        """This rank's part of the global model, (d,) float32: a master's model, or the anchor."""
        change = self.change
        if change is not None and change.loaded and change.names == self.spans.names:
            # The script has loaded weights, from which the next round continues.
            return change.start
        return self.settings.exchange.agreed(self.state.anchor, self.state.exchange_state)

    @property
    def residual(self) -> Tensor | None:
        """This worker's unsent updates, (d,) float32; None without error feedback."""
        held = self.state.exchange_state.get("residual")
        return None if held is None else held.float()

    def books(self) -> dict[str, Tensor]:
        """Returns the totals in this worker's ledger so far; see `Ledger`.

        Raises:
            ConfigError: this worker has no ledger.
        """
        if self.settings.ledger is None:
            raise ConfigError("this worker has no ledger; give LocalSGD a ledger=Ledger()")
        exchange, held = self.settings.exchange, self.state.exchange_state
        return self.settings.ledger.closed(exchange, held, self.members.N)

    def key(self, round: int | None = None, rank: int | None = None) -> Key:
        """Returns the RNG key of a round and rank; by default the next round and this worker."""
        round = self.round if round is None else round
        rank = self.members.rank if rank is None else rank
        return Key(self.settings.seed, round, rank, shard=self.site.rank)

    def ctx(
        self, part: Fragment | None = None, called: bool = False, place: RankInGroup | None = None
    ) -> RoundContext:
        """Returns the context of the next round.

        Args:
            part: the fragment that the round exchanges; None for the whole model.
            called: whether `sync()` started the round, rather than the H-th local step.
            place: this worker's rank in that round; None for its usual one.
        """
        settings, (rank, N, run) = self.settings, place or self.members.place
        if called and self.is_synchronous:
            # If another rank reaches this round by its H-th step, this mark shows it, and the error
            # can say so.
            run ^= CALLED
        spans = self.spans if part is None else part.spans
        return RoundContext(
            rank, N, self.round, self.key(rank=rank), settings.compressor, spans, run,
            H=settings.H, called=called, device=self.device, fragments=settings.fragments,
            rate=getattr(self.members.transport, "rate", 0.0),
            far=self.members.fixed and getattr(self.members.transport, "far", False),
        )  # fmt: skip

    def capture(self) -> tuple[RoundState, Tensor]:
        """Returns copies of the round state and the shared buffers, which `restore` accepts."""
        return deepcopy((self.state, self.shared.agreed))

    def restore(self, state: RoundState, buffers: Tensor) -> None:
        """Continues from a state that another worker made; local steps count from 0 again.

        Args:
            state: the round state to take over; later rounds overwrite its vectors.
            buffers: (b,) float32, the model's shared buffers; empty where buffers stay local.
        """
        self.write(state.anchor)
        self.shared.write(buffers)
        self.state, self.change = state, None
        self.all_sent()

    def fast_forward(self, round: int, exchange_state: ExchangeState) -> None:
        """Jumps to a round, and overwrites these entries of the exchange's state.

        Args:
            round: the current round, for a worker that enters the run late or again.
            exchange_state: values by name, as the exchange keeps them for each fragment.
        """
        for part in self.parts:
            own = part.of(self.state)
            own = replace(own, round=round, exchange_state={**own.exchange_state, **exchange_state})
            self.state = part.into(self.state, own)
