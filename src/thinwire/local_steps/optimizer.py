"""LocalSGD: a `torch.optim.Optimizer` whose every H-th step also runs a round.

A round is one exchange of compressed updates between the workers. `LocalSGD` combines an inner
optimizer, which takes the local steps and owns the param groups and state; a `Worker`, which holds
the state that rounds need; and a `RoundRunner`, which runs the rounds. A `StateSaver` and a
`RunResumer` save and load all three.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary, finalize, ref

import torch
from torch import Tensor

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.exchange import Exchange
from thinwire.algorithm.ledger import Ledger
from thinwire.algorithm.outer import Outer
from thinwire.algorithm.stats import RoundReport, Stats
from thinwire.base.arguments import known_names
from thinwire.base.command import ON_ROUNDS
from thinwire.base.private_apis.torch import (
    allow_hooks,
    may_compile,
    never_compiled,
    save_duplicates_of_one_rank,
    takes_scaling,
)
from thinwire.base.schedules import HSchedule
from thinwire.base.warning import log_warning, warn
from thinwire.base.watch import Watch
from thinwire.errors import ConfigError
from thinwire.local_steps.process_group.group import as_group
from thinwire.local_steps.process_group.traffic import ProgramTraffic
from thinwire.local_steps.resolve import Way, check_ranks, resolve
from thinwire.local_steps.runtime.agreed_model import AgreedModel
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.runtime.handshake import join
from thinwire.local_steps.runtime.modes import Modes
from thinwire.local_steps.runtime.resumer import RunResumer
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.runtime.saver import StateSaver
from thinwire.local_steps.runtime.state_dict import marked
from thinwire.local_steps.runtime.step_cycle import StepCycle
from thinwire.local_steps.worker.connect import Ranks, SiteGroup
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.parameters import Given
from thinwire.local_steps.worker.settings import Buffers, Late, OuterOn, ResidualDtype
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.work import WorkCoroutine, inline

Closure = Callable[[], Any]
STATE_HOOKS = tuple(
    f"register_{what}_{when}_hook"
    for what in ("state_dict", "load_state_dict")
    for when in ("pre", "post")
)
"""The hook registration methods of a torch optimizer. `LocalSGD` forwards them to the inner
optimizer, which holds the state."""


def uncompiled[F: Callable[..., Any]](method: F) -> F:
    """Keeps `torch.compile` out of a method that a compiled training step calls.

    A round communicates with other ranks and runs kernels that the compiler cannot trace.
    """

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        return (UNCOMPILED.get(method) or method)(*args, **kwargs)

    UNCOMPILED[method] = None
    return cast(F, call)


UNCOMPILED: dict[Any, Any] = {}
"""Maps each `uncompiled` method to a version that `torch.compile` skips.

These versions are created together with the first optimizer.
"""


def _noting_names[F: Callable[..., Any]](init: F) -> F:
    """Records the keywords passed to `__init__`, to tell omitted arguments from default values."""

    @wraps(init)
    def call(self: LocalSGD, *args: Any, **kwargs: Any) -> None:
        self._given_names = {*kwargs}
        init(self, *args, **kwargs)

    return cast(F, call)


class _Setting[T]:
    """A field of the worker's settings, which can be read and set on the optimizer."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, optimizer: LocalSGD | None, owner: type) -> T:
        return cast(
            T, self if optimizer is None else getattr(optimizer.worker.settings, self._name)
        )

    def __set__(self, optimizer: LocalSGD, value: T) -> None:
        resolve({self._name: value})  # Raises if this would override the command line.
        optimizer.worker.configure("script", **{self._name: value})


class LocalSGD(torch.optim.Optimizer):
    """Takes H local steps with any `torch.optim` optimizer, then one compressed round.

    `step()` steps the inner optimizer. Every H-th call also runs a round: the workers exchange
    their compressed updates, and then hold bit-identical parameters, called the anchor.
    Learning-rate schedulers, parameter groups, gradient accumulation and `GradScaler` work as with
    the inner optimizer.

    Args:
        model_or_params: a module (its parameters that require a gradient), or parameters, or
            (name, parameter) pairs. Tied weights count once, and frozen ones are left alone. Any
            floating-point or complex dtype works; updates and the global model are float32.
        optimizer: the inner optimizer over exactly those parameters. Its state stays local.
        H: the number of local steps per round. It can also be "auto", which times steps and rounds
            in a process group, adapts the rounds to the link, and logs a schedule that replays the
            run; a schedule ((first round, H), ...), such as ((0, 1), (100, 8)) for a round at every
            step until round 100; a function of the round number, whose result the ranks compare at
            round 0 and at powers of two; `Timed`, for machines of unequal speed, which takes as
            many steps as fit into a given time; or `RandomGaps`, for an exchange in which each
            worker sends on its own schedule.
        compressor: how the pseudo-gradient is compressed; None for `Identity()`. It can also map
            patterns of tensor names to compressors, where the first match wins:
            {"*embed*": Identity(), "*": TopK(k=9)}.
        exchange: how workers send updates to each other, and whether with error feedback; None for
            `Auto`, with error feedback if the compressor is biased, as `TopK` is.
        outer: how the anchor moves along the mean update; None for the exchange's default.
        group: the workers that take part. None means the default process group, or this worker
            alone if there is none. It can also be a process group, or a 1-D mesh such as
            `mesh["sites"]`; `Private`, a group whose frames are encrypted; `Paced`, a group behind
            a modelled link; a `Bucket`, whose workers share only an object store or a folder; a
            `thinwire.elastic.Quorum`, whose workers may die, return and join; a `HubGroup`, whose
            workers each train at their own pace; a `Seat` of a `LockStep`; or a transport.
        site: the ranks that hold one replica together with this rank, as a process group or a
            mesh. For a model sharded by FSDP2 or tensor parallelism, they are taken from the model.
            Pass it if each of these ranks holds a full replica, as under `DistributedDataParallel`:
            each then sends only its part of the model, and keeps only that part's residual. `group`
            then connects the sites.
        seed: the seed of all random choices. It must be equal on all ranks.
        buffers: what each round does with the model's buffers. "auto" averages the running
            statistics of normalization layers, such as BatchNorm, and warns about other buffers
            that change. "local" leaves all buffers alone. "average" averages all floating-point
            buffers, and "broadcast" copies them from rank 0.
        clear_residual_at_drop: clears the residual (the updates not sent yet) when the learning
            rate has fallen to at most this fraction of its value at the last round; None for never.
            The paper's ImageNet runs clear it whenever the rate drops tenfold; 0.5 does the same.
        watch: what happens to a round with a non-finite value, how often replicas are compared,
            and when a round counts as late.
        due: called after each local step with the number of steps since the last round; returns
            whether to end the round before H steps. Only for `Hub`, where no worker waits for
            another.
        on_round: called with a `RoundReport` after each round.
        ledger: records every update, so that you can check that none is lost; see `Ledger`.
        late: the number of local steps that overlap a round's communication. The round's result is
            applied that many steps after it started, and the progress of these steps is kept. 0
            waits for each round; "auto" measures the link as H="auto" does, and overlaps as many
            steps as a slow round needs. See docs/concepts/local-steps.md for the cost.
        fragments: the number of parts into which the model is split. Each round exchanges one part,
            H / fragments steps after the previous round, and needs proportionally less bandwidth,
            time and memory.
        outer_on: "cpu" keeps the anchor, the residual and the outer step's state in host memory,
            and "model" keeps them on the model's device. If omitted, the choice depends on the free
            GPU memory; see docs/concepts/local-steps.md.
        residual: "bfloat16" halves the residual's memory, with stochastic rounding. If omitted,
            "bfloat16" is used when GPU memory is short.

    Raises:
        ConfigError: the settings conflict with each other, with an option of `thinwire run`, or
            with another rank's settings. It is raised on every rank.

    Example:
        >>> import thinwire as tw
        >>> model = torch.nn.Linear(4, 1)
        >>> inner = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> optimizer = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=2))
        >>> for _ in range(2):
        ...     optimizer.zero_grad()
        ...     model(torch.ones(1, 4)).sum().backward()
        ...     optimizer.step()
        >>> optimizer.round
        1

    Attributes:
        inner: the inner optimizer.
        worker: the state that this worker keeps between rounds.
        runner: runs the rounds.
        traffic: monitors the script's own communication between workers.

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 1.
    """

    H = _Setting[HSchedule]()
    compressor = _Setting[Compressor]()
    exchange = _Setting[Exchange]()
    outer = _Setting[Outer]()
    seed = _Setting[int]()
    buffers = _Setting[Buffers]()
    clear_residual_at_drop = _Setting["float | None"]()
    watch = _Setting[Watch]()
    ledger = _Setting["Ledger | None"]()

    # Makes GradScaler always call step() and pass on whether it found an infinity. Otherwise it
    # would skip the call on a single rank, and the ranks' rounds would no longer match.
    _step_supports_amp_scaling = True
    _frozen_groups = False
    _program_steps_inner = False
    _warned_of_inner = False
    _warns_of_scores = _names_machines = True
    _to_lose_less = "To keep it, load the state into LocalSGD, not into the optimizer inside it"

    _way: Way = "call"
    _given_names: set[str]

    @_noting_names
    @known_names
    def __init__(
        self,
        model_or_params: Given,
        optimizer: torch.optim.Optimizer,
        *,
        H: HSchedule = 1,
        compressor: Compressor | Mapping[str, Compressor] | None = None,
        exchange: Exchange | None = None,
        outer: Outer | None = None,
        group: Ranks | Group = None,
        site: SiteGroup = None,
        seed: int = 0,
        buffers: Buffers = "auto",
        clear_residual_at_drop: float | None = None,
        watch: Watch | None = None,
        due: Callable[[int], bool] | None = None,
        on_round: Callable[[RoundReport], None] | None = None,
        ledger: Ledger | None = None,
        late: Late = 0,
        fragments: int = 1,
        outer_on: OuterOn = "model",
        residual: ResidualDtype = "float32",
    ) -> None:
        if may_compile():
            for method, plain in UNCOMPILED.items():
                UNCOMPILED[method] = plain or never_compiled(method)
        if isinstance(model_or_params, torch.optim.Optimizer):
            raise ConfigError("the model comes first: write LocalSGD(model, optimizer, ...)")
        options: dict[str, Any] = {
            "H": H, "compressor": compressor, "exchange": exchange, "outer": outer, "seed": seed,
            "buffers": buffers, "clear_residual_at_drop": clear_residual_at_drop, "watch": watch,
            "due": due, "ledger": ledger, "late": late, "fragments": fragments,
            "outer_on": outer_on, "residual": residual, "group": group,
        }  # fmt: skip
        options = resolve({n: v for n, v in options.items() if n in self._given_names}, self._way)
        self.inner = optimizer
        joined, self.worker = as_group(group).enter(model_or_params, optimizer, options, site)
        try:
            check_ranks(self.worker.site.size)
        except ConfigError:
            joined.leave(self.worker)
            raise
        if self._names_machines:
            _name_machines(self.worker.members)
        self.runner = RoundRunner(self.worker, joined, on_round)
        self.saver = StateSaver(self.runner)
        self.resumer = RunResumer(self.runner, self.saver)
        self.traffic = ProgramTraffic(self.worker, joined.global_ranks)
        self._modes = Modes(optimizer, self.worker)
        self.cycle = StepCycle()
        self._agreed = AgreedModel(self.runner, model_or_params, self._modes, self.cycle)
        if self._warns_of_scores:
            self._agreed.watch_scores()
        self._show_inner()
        self.resumer.resume_from_mark(self._to_lose_less)
        for call in ON_ROUNDS:
            call(self)

    if not TYPE_CHECKING:  # A type checker would accept any name.

        def __getattr__(self, name: str) -> Any:
            # Scripts expect the methods and flags of the inner optimizer's class.
            if name.startswith("_") or "inner" not in vars(self):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            return getattr(self.inner, name)

    def _show_inner(self) -> None:
        """Makes this object a view of the inner optimizer's `param_groups` and `state`."""
        torch.optim.Optimizer.__init__(self, self.inner.param_groups, self.inner.defaults)
        self._adopt_inner()
        allow_hooks(self.inner)
        # The inner optimizer's own `load_state_dict` replaces its param groups.
        hook = self.inner.register_load_state_dict_post_hook(partial(_adopt_anew, ref(self)))
        finalize(self, hook.remove)
        _NEWEST[self.inner] = ref(self)
        if not self._program_steps_inner:
            hook = self.inner.register_step_post_hook(partial(_stepped, ref(self)))
            finalize(self, hook.remove)
        if len(self.runner.group.global_ranks) > 1:
            # On every `state_dict` call: a script may import the checkpoint module only to save.
            self.inner.register_state_dict_pre_hook(lambda _: save_duplicates_of_one_rank())
        for name in (*STATE_HOOKS, *self._modes.names):
            setattr(self, name, getattr(self.inner, name))
        self._frozen_groups = True

    @property
    def stats(self) -> Stats:
        """This rank's counts of bytes and rounds so far."""
        return self.worker.stats

    @stats.setter
    def stats(self, stats: Stats) -> None:
        self.worker.count_in(stats)

    @property
    def on_round(self) -> Callable[[RoundReport], None] | None:
        """The function that is called with a `RoundReport` after each round, if there is one."""
        return self.runner.on_round

    @on_round.setter
    def on_round(self, on_round: Callable[[RoundReport], None] | None) -> None:
        self.runner.report_to(on_round)

    @property
    def round(self) -> int:
        """The number of rounds that have been applied to the model."""
        return self.runner.applied

    @property
    def position(self) -> int:
        """The run's number of local steps, including the steps of rounds that this worker missed.

        Use it for the learning rate and to end your loop. A worker that starts late, or was away,
        then has the same learning rate as the others, and ends with them. With `Timed`, a missed
        round counts as many steps as this worker's own last round.
        """
        return self.runner.position

    @property
    def anchor(self) -> Tensor:
        """A copy of the parameters that all workers hold since the last round, (d,) float32.

        It is on the parameters' CUDA device if they share one, else on the CPU. Rounds overwrite
        the worker's own vector, `worker.anchor`.
        """
        with self.worker.lock:  # A late round may be overwriting it.
            return self.worker.placement.copy_on_card(self.worker.anchor)

    @property
    def agreed(self) -> Tensor:
        """A copy of this rank's part of the global model: a master's model, or else the anchor."""
        with self.worker.lock:
            return self.worker.placement.copy_on_card(self.worker.agreed)

    @property
    def residual(self) -> Tensor | None:
        """A copy of this worker's unsent updates, (d,) float32; None without error feedback."""
        with self.worker.lock:
            held = self.worker.state.exchange_state.get("residual")
            return None if held is None else self.worker.placement.copy_on_card(held).float()

    @property
    def sources(self) -> dict[str, str]:
        """The source of each setting: "script", "command line", "stored run" or "default"."""
        return dict(self.worker.settings.sources)

    @property
    def notes(self) -> list[str]:
        """The exchange's automatic choices, with reasons; rank 0 logs them when the ranks join."""
        return self.worker.notes

    @uncompiled
    def step(self, closure: Closure | None = None) -> Any:
        """Takes one local step and, after H of them, runs a round; returns the closure's loss.

        Raises:
            NonFiniteError: a rank's update holds a NaN or an infinity; raised on every rank, and
                nothing is applied.
            FrameError: a frame was truncated or altered, or comes from another run or round.
            PeerLost, RoundTimeout: a rank stopped, or did not answer in time.
            TransportError: a rank stopped or timed out, and it is not known which one, as in an
                all-reduce.
        """
        if only_makes_state(self.inner):
            return self.inner.step() if closure is None else self.inner.step(closure)
        self._begin_step("step()")
        loss = self._local_step(closure)
        self.runner.local_step_done()
        self._agreed.stepped()
        return loss

    @uncompiled
    def sync(self) -> None:
        """Runs a round now, however few local steps are done; every rank must call it.

        After the last step call `finish`, which also keeps weights that the script has loaded. You
        need no round to evaluate or save the model during training; see `agreed_model`.
        """
        self.cycle.check_own_weights("sync()")
        self.runner.group.before_step(self.worker)
        with self._modes.training():
            self.resumer.compare_start()
            self.runner.sync()
        self._ended_round()

    def agreed_model(self, *, mean: bool = False) -> AbstractContextManager[None]:
        """Returns a context manager that temporarily loads the global model into the module.

        Use it to evaluate, save or export between two rounds. It sends nothing, and training
        afterwards is bit-identical. `model.state_dict()` returns the global model outside the
        block, too. Weights that the script loads inside the block are kept.

        It first waits for late rounds that are in flight, and includes their results. A single rank
        may enter the block alone, even in a site. With gossip there is no global model: each worker
        sees its own model as of its last round.

        Args:
            mean: with gossip, loads the mean of all workers' models, and all ranks must enter the
                block together. It has no effect with other exchanges.

        Example:
            >>> import thinwire as tw
            >>> model = torch.nn.Linear(4, 1)
            >>> inner = torch.optim.SGD(model.parameters(), lr=0.1)
            >>> optimizer = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=8))
            >>> with optimizer.agreed_model():
            ...     loss = model(torch.ones(1, 4)).square().mean()
        """
        return self._agreed.block.shown(mean)

    @property
    def mixes_models(self) -> bool:
        """Whether the ranks now hold different models, even according to `model.state_dict()`."""
        return self._agreed.reads.differs_in_states

    @uncompiled
    def finish(self, *, written: bool = False) -> None:
        """Ends training with one model on all ranks; every rank must call it.

        Runs a last round if any local steps are unsent. If the script has loaded other weights
        since the last step, such as an average of earlier weights or the best checkpoint, all ranks
        take the exact mean of those weights instead, without compression. A hub's worker finishes
        independently of the others, and keeps such weights unchanged.

        Args:
            written: pass True if the script has changed only a few elements through `p.data`, which
                neither torch nor thinwire detects.

        Raises:
            ConfigError: some ranks have put other weights into the model, and others have not.
        """
        self.cycle.check_own_weights("finish()")
        with self._modes.training():
            written = self._agreed.loads.ends_written() or written
            self.resumer.compare_start()
            self.runner.finish(written)
        self._ended_round()

    def _ended_round(self) -> None:
        self._agreed.stepped()
        if self.worker.summary is not None:
            self.worker.summary.look(self.worker)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clears the gradients of the inner optimizer's parameters."""
        self.inner.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state, from which training resumes bit-identically.

        It holds the inner optimizer's state, the anchor, the residual, the outer state, the
        counters, and this rank's local progress since the last round. Save the model's own
        `state_dict` with it, as usual. A plain optimizer can load it, too.
        """
        state = marked(self.saver.state_dict(), self.runner.begun, self.runner.local)
        return {**state, **self._agreed.loads.learned()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores this rank from a `state_dict`; load the model's own before or after it.

        If each rank loads its own state, the run is bit-identical to an uninterrupted one. Any
        number of ranks can also resume from one rank's state, or from a plain optimizer's state.
        Before the next step the ranks compare their loaded states, and log which state is lost.

        Raises:
            ConfigError: the state was saved with other settings or tensors. Nothing is changed.
        """
        if (loaded := self.resumer.load_state_dict(state_dict)) is not None:
            self._agreed.restore(state_dict, own=loaded.kind == "own")

    def books(self) -> dict[str, Tensor]:
        """Returns the totals in this worker's ledger so far; see `Ledger`.

        Raises:
            ConfigError: LocalSGD was given no ledger.
        """
        return self.worker.books()

    def leave(self) -> None:
        """Leaves a hub, a `Bucket` or an elastic group; does nothing for other groups."""
        self.runner.leave()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Always raises, since the ranks have agreed on the tensors and cannot add any later.

        Raises:
            ConfigError: always, once LocalSGD is constructed.
        """
        if self._frozen_groups:
            raise ConfigError(
                "all ranks have agreed on the tensors, so none can be added; add the group to the "
                "inner optimizer before LocalSGD is made, or make a new one"
            )
        torch.optim.Optimizer.add_param_group(self, param_group)

    def __getstate__(self) -> dict[str, Any]:
        """Always raises, since a copy would have no process group.

        Raises:
            ConfigError: always.
        """
        raise ConfigError(
            "a LocalSGD cannot be copied or pickled, since it holds connections to other ranks. "
            "Save its state_dict(), or copy the inner optimizer, LocalSGD.inner"
        )

    def __repr__(self) -> str:
        return (
            f"LocalSGD({type(self.inner).__name__}, H={self.H!r}, compressor={self.compressor!r}, "
            f"exchange={self.exchange!r}, outer={self.outer!r})"
        )

    def __dir__(self) -> list[str]:
        """Returns the user-facing attribute names. The names in `PLUMBING` work but are hidden."""
        return sorted({*super().__dir__()} - PLUMBING)

    # For code that drives several workers in one process.

    def steps(self, closure: Closure | None = None) -> CommCoroutine[Any]:
        """Like `step`, as a coroutine that the caller drives."""
        return inline(self.steps_beside(closure))

    def steps_beside(self, closure: Closure | None = None) -> WorkCoroutine[Any]:
        """Like `steps`, for callers that can overlap a round with local steps."""
        self.runner.notice_changes(self.resumer.compare_start)
        self._agreed.step_begins()
        loss = self._local_step(closure)
        yield from self.runner.steps_beside(self.runner.count_local_step())
        self._agreed.stepped()
        return loss

    def join(self) -> CommCoroutine[None]:
        """Returns a coroutine in which all ranks agree on the settings and initial parameters."""
        return join(self.worker)

    def _begin_step(self, call: str) -> None:
        self.cycle.check_own_weights(call)
        self.runner.group.before_step(self.worker)
        self.runner.notice_changes(self.resumer.compare_start)
        self.resumer.compare_start()
        self._agreed.step_begins()

    def _local_step(self, closure: Closure | None) -> Any:
        loss = self._inner_step(self.traffic.before_step(closure))
        self._after_inner_step()
        # Learning-rate schedulers wrap only `step`, and read this flag to see that it was called.
        self._opt_called = True
        return loss

    def _after_inner_step(self) -> None:
        self.traffic.after_step()
        worker, round = self.worker, self.runner.applied
        worker.inner_watch.step_ended(worker.named, round, worker.members, worker.settings)
        if self.traffic.heavy:
            # Ranks that average their gradients have identical updates from different batches.
            self.runner.group.skip_first_checksum()

    def _inner_step(self, closure: Closure | None) -> Any:
        scale, found = getattr(self, "grad_scale", None), getattr(self, "found_inf", None)
        # A fused optimizer skips a step on the device, so the host need not synchronize.
        fused = found is not None and takes_scaling(self.inner) and not self.worker.drift.has_begun
        if fused:
            vars(self.inner).update(grad_scale=scale, found_inf=found)
        elif found is not None and bool(found):
            self.worker.placement.budget.step_is_skipped()
            return None
        else:
            unscale(self.inner, scale)
        if not only_makes_state(self.inner):
            closure = self.worker.with_correction(closure)
        self.cycle.optimizer_begins()
        try:
            loss = self.inner.step() if closure is None else self.inner.step(closure)
        except BaseException:
            self.cycle.abandon()
            raise
        finally:
            for name in ("grad_scale", "found_inf") if fused else ():
                delattr(self.inner, name)
        self.cycle.optimizer_ends()
        return loss

    def _adopt_inner(self) -> None:
        # A learning-rate scheduler changes the groups that it finds on this object.
        self.param_groups = self.inner.param_groups
        self.state = self.inner.state


PLUMBING = {"steps", "steps_beside", "join", "saver", "resumer", "cycle"}
"""Attributes for internal use, which are hidden from tab completion."""


def _name_machines(members: Membership) -> None:
    """Warns if several workers share one machine's link, and names the line of code to change."""
    machines = members.machines
    if members.is_first and 1 < len(set(machines)) < len(machines):
        log_warning(
            "worker-layout",
            "%d workers run on %d machines: each machine's link carries the updates of up to %d, "
            "and more workers learn less from the same data. To make each machine one worker, "
            "replace LocalSGD(model, optimizer, ...) or attach() by `model = "
            "thinwire.DistributedDataParallel(model, ...)` with the same settings, or give site=",
            len(machines), len(set(machines)), max(map(machines.count, machines)),
        )  # fmt: skip


def unscale(inner: torch.optim.Optimizer, scale: Tensor | None) -> None:
    """Divides an optimizer's gradients by the scale of a `GradScaler`, if there is one."""
    if scale is None:
        return
    for group in inner.param_groups:
        for p in group["params"]:
            if p.grad is not None:
                p.grad.div_(scale.to(p.grad.device))


def only_makes_state(inner: torch.optim.Optimizer) -> bool:
    """Returns whether an optimizer's next step only initializes its state, and is no local step.

    Before `torch.distributed.checkpoint` reads an optimizer without state, it steps it once with
    learning rates and gradients of 0. That step must not be counted, nor start a round.
    """
    if any("lr" not in g or g["lr"] != 0 for g in inner.param_groups):
        return False
    grads = [p.grad for g in inner.param_groups for p in g["params"] if p.requires_grad]
    return all(grad is not None and _is_zero(grad) for grad in grads)


def _is_zero(grad: Tensor) -> bool:
    if (mesh := getattr(grad, "device_mesh", None)) is not None:
        # The result is a collective, and NCCL cannot handle a shard that is offloaded to the host.
        grad = grad.to(mesh.device_type)
    return not bool(grad.any())


def _adopt_anew(shown: ref[LocalSGD], _inner: torch.optim.Optimizer) -> None:
    if (optimizer := shown()) is not None:
        optimizer._adopt_inner()
        optimizer.resumer.resume_from_mark(optimizer._to_lose_less)
        optimizer._agreed.loads.inner_loaded(optimizer.inner)


_NEWEST: WeakKeyDictionary[torch.optim.Optimizer, ref[LocalSGD]] = WeakKeyDictionary()
"""The last LocalSGD that was made for each inner optimizer."""


def rounds_of(inner: torch.optim.Optimizer) -> LocalSGD | None:
    """Returns the `LocalSGD` that wraps an inner optimizer, or None if there is none."""
    found = _NEWEST[inner]() if inner in _NEWEST else None
    return None if found is None or found.worker.reads_own else found


def note_restored(optimizer: LocalSGD) -> None:
    """Records that the model holds the worker's weights again, not ones that the script loaded."""
    optimizer._agreed.model.writes.note(optimizer.worker.named)


def trained_with_rounds() -> set[int]:
    """Returns the ids of all tensors in this process that a `LocalSGD` exchanges or watches."""
    workers = [found.worker for inner in list(_NEWEST) if (found := rounds_of(inner)) is not None]
    return {id(t) for worker in workers for _, t in (*worker.named, *worker.frozen)}


def _stepped(shown: ref[LocalSGD], inner: torch.optim.Optimizer, _args: Any, _kwargs: Any) -> None:
    optimizer = shown()
    if optimizer is None or optimizer.cycle.is_stepping or only_makes_state(optimizer.inner):
        return
    # The next round sends the progress of such steps, so they do not count as writes by the script.
    optimizer.worker.tracked.learned()
    if _NEWEST.get(inner, shown)() is not optimizer:  # The script steps a newer LocalSGD.
        return
    # Every affected rank warns, since the other ranks may call the right step().
    members = optimizer.worker.members
    if members.has_peers and not members.is_simulated and not optimizer._warned_of_inner:
        optimizer._warned_of_inner = True
        warn(
            "no-rounds",
            "the inner optimizer's step() was called: LocalSGD counts no local step, and runs no "
            "round. Call step() of the optimizer that LocalSGD returned",
        )
