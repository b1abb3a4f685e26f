"""`connect` and `Run`. Calls in the wrong order raise an error, even on a single machine."""

from __future__ import annotations

import io
import linecache
import math
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar
from weakref import WeakSet, ref

from isal.isal_zlib import crc32
from torch import Tensor
from torch.optim import Optimizer

from thinwire.base import tensor_file
from thinwire.base.arguments import whole
from thinwire.base.command import ON_CONNECT, command_options
from thinwire.base.ending import ending_error
from thinwire.base.log import show_log
from thinwire.base.private_apis.python import when_main_thread_ends
from thinwire.base.private_apis.torch import never_compiled, version_of
from thinwire.coordination.plans.deal import Cut
from thinwire.errors import ConfigError
from thinwire.sync.common.batches import samples_in, select
from thinwire.sync.common.objects import Objects
from thinwire.sync.common.options import MachineOptions, check_command, restrict_peer_port
from thinwire.sync.common.skips import without_effect
from thinwire.sync.connect.loops import Loops
from thinwire.sync.connect.replica import LoopReplica
from thinwire.sync.connect.session import Session, Share
from thinwire.sync.connect.sidecar import Ending, Request, Sidecar
from thinwire.sync.gradients.widths import checked_width

T = TypeVar("T")
R = TypeVar("R")
MAX_MACHINES = 16
_OPEN_RUNS: WeakSet[Run] = WeakSet()


def connect(
    *objects: Any,
    listen: int | str | None = None,
    invitation: str | None = None,
    machines: int = 1,
    folder: str | Path | None = None,
    peer_port: bool | int | str = True,
    min_bits: float | None = None,
) -> Run:
    """Connects a training loop to the same loop on other machines.

    Without `listen` or `invitation`, the loop trains alone, and computes exactly what it would
    without thinwire. The options of `thinwire run`, and an invitation in `THINWIRE_JOIN`, take the
    place of both arguments.

    Args:
        *objects: the model, its optimizer, and anything else that changes during training, such as
            a scheduler, a `GradScaler` or an EMA. Each needs `state_dict` and `load_state_dict`, or
            is a `torch.Generator`. A machine that joins later gets their state.
        listen: the PORT or "HOST:PORT" at which other machines join this one.
        invitation: the listener's `Run.invitation`.
        machines: the number of machines that the first step waits for. More can join at any time.
        folder: where a listener stores the run; by default `thinwire-run-PORT`.
        peer_port: False keeps a machine that joins from opening a port for other machines. A PORT
            or "HOST:PORT" fixes that port, so that a container can publish it.
        min_bits: the fewest bits per gradient element that the run may choose: 16, 8, 4, 2, 1,
            0.5 or 0.25. By default it is 0.5. If the machines' values differ, the highest applies.

    Raises:
        ConfigError: an argument is wrong, the port is in use, or the listener cannot be reached.

    Example:
        >>> import torch
        >>> model = torch.nn.Linear(4, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with connect(model, optimizer) as run:
        ...     for step in run.steps(10):
        ...         for x in run.split(torch.ones(8, 2, 4)):
        ...             (model(x).square().mean() / 8).backward()
        ...         _ = run.all_reduce()
        ...         optimizer.step()
        ...         optimizer.zero_grad()
        >>> run.step
        10
    """
    given = Objects(objects)
    whole("connect", "machines", machines, 1, MAX_MACHINES)
    asked_bits = 0.0 if min_bits is None else checked_width("connect: min_bits", min_bits)
    if listen is not None and invitation is not None:
        raise ConfigError("connect() takes listen= on one machine, and invitation= on the others")
    for earlier in [run for run in _OPEN_RUNS if run._trains_any(given)]:
        earlier.__exit__(None, KeyboardInterrupt(), None)  # A cell without `with` runs again.
    if invitation is None:
        invitation = os.environ.get("THINWIRE_JOIN")
    options = command_options()
    if not options and listen is None and invitation is None:
        if machines > 1 or folder is not None:
            raise ConfigError("connect() needs listen=PORT beside machines= or folder=")
        return Run(LoopReplica(given), None, None)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise ConfigError(
            "connect() serves one process, not the ranks of torchrun. Start the program once for "
            "each GPU, as a machine of its own"
        )
    show_log()
    sidecar = None
    if options:
        check_command(options)
        restrict_peer_port(options, peer_port)
        for callback in ON_CONNECT:
            callback()
    else:
        port = str(listen) if invitation is None else None
        place = None if folder is None else str(folder)
        experiment = _experiment(given, sys._getframe(1).f_code.co_filename)
        sidecar = Sidecar(Request(port, invitation, place, experiment, peer_port))
        options = sidecar.options
    try:
        own = MachineOptions.of(options)
        own = replace(own, min_bits=max(own.min_bits, asked_bits))
        replica = LoopReplica(given, own.settings.get("outer_on"))
        session = Session(own, replica, machines, sidecar.check if sidecar else lambda: None)
        return Run(replica, session, sidecar)
    except BaseException as error:
        if sidecar is not None:
            sidecar.close(_ending(error))
        raise


@dataclass
class _Step:
    """The state of the current step.

    Args:
        share: this machine's share of the step; None until the step's data is split.
        is_splitting: whether the loop over `split` has yet to end.
        is_left: whether a `break` or an error has left the loop over the steps.
        reduced: the optimizers whose gradients have been reduced in this step.
        uncleared: the optimizers that still had a reduced gradient when `split` was called.
    """

    share: Share | None = None
    is_splitting: bool = False
    is_left: bool = False
    reduced: set[Optimizer] = field(default_factory=set)
    uncleared: set[Optimizer] = field(default_factory=set)


class Run:
    """One machine's part in a training. `connect` returns it; use it in a `with` block."""

    def __init__(
        self, replica: LoopReplica, session: Session | None, sidecar: Sidecar | None
    ) -> None:
        self._replica = replica
        self._objects = replica.objects
        self._session = session
        self._sidecar = sidecar
        self._loops = Loops(replica, session)
        self._step: _Step | None = None
        self._is_closed = False
        self._process = os.getpid()
        self._versions: dict[Optimizer, list[tuple[int, int]]] = {}
        self._own_rng = ExitStack()
        self._skipping = ExitStack()
        self._hooks = ExitStack()
        for each in self._objects.optimizers:
            self._hooks.enter_context(
                each.register_step_pre_hook(never_compiled(self._before_step))
            )
            self._hooks.enter_context(
                each.register_step_post_hook(never_compiled(self._after_step))
            )
        _OPEN_RUNS.add(self)
        if session is not None:
            when_main_thread_ends(partial(_close_at_exit, ref(self)))

    @property
    def step(self) -> int:
        """The number of steps that the run has completed."""
        step = self._step
        return self._replica.position + bool(step and step.is_left and step.reduced)

    @property
    def machine(self) -> int:
        """This machine's number. The listener has 0."""
        return self._session.manager.member.machine if self._session else 0

    @property
    def machines(self) -> int:
        """The number of machines that train together now."""
        return self._session.manager.member.machines if self._session else 1

    @property
    def invitation(self) -> str | None:
        """The string that other machines pass to `connect`. Keep it secret: it holds the run's key.

        It is None without a listener, and under `thinwire run`, which prints it.
        """
        return self._sidecar.invitation if self._sidecar else None

    @property
    def stopped(self) -> bool:
        """Whether `thinwire stop` has ended the loop early."""
        return self._loops.was_stopped

    def steps(self, start: int, stop: int | None = None) -> Iterator[int]:
        """Yields step numbers like `range`. A machine that joins later begins at the run's step.

        Each step calls `split`, then `all_reduce`, and then steps its optimizer.
        """
        numbers = range(start) if stop is None else range(start, stop)
        return self._loop(self._loops.steps(numbers.start, numbers.stop))

    def epochs(self, count: int) -> Iterator[int]:
        """Yields epoch numbers like `range`. A machine that joins later skips completed ones."""
        return self._loops.epochs(count)

    def batches(self, loader: Iterable[T]) -> Iterator[T]:
        """Yields this machine's share of each batch, as one step. It replaces `steps` and `split`.

        Args:
            loader: yields the same batches on all machines. Their tensors are cut along the first
                dimension. A machine that joins later skips to the run's batch.
        """
        least = 2 if self._objects.statistics() else 1  # BatchNorm refuses a single sample.
        for batch in self._loop(self._loops.batches(loader)):
            share = self._deal(Cut("sample", samples_in(batch), least), batch)
            if self._session is not None:
                self._session.last_pass_begins(share)
            yield batch if share.fraction == 1 else select(batch, share.own)

    def split(self, micro_batches: Iterable[T]) -> Iterator[T]:
        """Yields this machine's share of a step's micro-batches, which is at least one.

        If another machine fails before it has finished its share, the loop also yields that work.

        Args:
            micro_batches: all micro-batches of the step, the same on all machines. They can be any
                objects, such as indices from which the loop loads its data.
        """
        step = self._step_of("run.split()")
        if step.share is not None and not (step.share.adds_up and step.reduced):
            raise ConfigError(
                "run.split() was called in a step that is split already, by run.batches() or by an "
                "earlier call. Split each step once before its run.all_reduce()"
            )
        self._own_rng.close()
        items = list(micro_batches)
        if not items:
            raise ConfigError(f"run.split() has got no micro-batch at step {self.step}")
        share = self._deal(Cut("micro-batch", len(items)), items)
        step.uncleared = {o for o, old in self._versions.items() if old and old == _versions_of(o)}
        step.is_splitting = True
        versions = self._gradient_versions()
        if self._session is not None:
            self._session.mark_micro_batches()
        *earlier, last = share.own
        yield from (items[index] for index in earlier)
        if self._session is not None:
            self._session.last_pass_begins(share)
        yield items[last]
        if self._session is not None:
            # A loop may collect its micro-batches first, and compute them only afterwards.
            if self._gradient_versions() != versions:
                self._session.mark_micro_batches()
            self._session.manager.backward_ends()
        while self._session is not None and (more := self._session.left_over(share)) is not None:
            share.own += more
            yield from (items[index] for index in more)
        step.is_splitting = False

    def all_reduce(
        self,
        metrics: Mapping[str, float | Tensor] | None = None,
        *,
        weight: float | Tensor | None = None,
        optimizer: Optimizer | None = None,
    ) -> dict[str, float]:
        """Replaces the gradients by the whole step's gradients. Call it before you clip or unscale.

        After `split`, the machines' gradients are added, as accumulation adds them. In `batches`,
        they are averaged by the number of samples, which suits a loss that is a mean. If a gradient
        is not finite on any machine, it becomes NaN on all, and `optimizer.step()` has no effect.

        Args:
            metrics: values computed on this machine's share, which are reduced like the gradients.
                `thinwire status` shows the one that is named "loss".
            weight: the count that this machine's loss averages over, such as its tokens. The
                result is then the weighted mean of all machines.
            optimizer: the optimizer whose gradients are reduced; by default all optimizers.

        Returns:
            The metrics of the whole step, the same on all machines.
        """
        step = self._step_of("run.all_reduce()")
        optimizers = self._objects.optimizers
        if step.share is None or step.is_splitting:
            raise ConfigError(
                "run.all_reduce() must follow a complete loop over run.split(), once for all "
                f"micro-batches, but at step {self.step} it does not"
            )
        if optimizer is not None and optimizer not in optimizers:
            raise ConfigError("run.all_reduce() has got an optimizer that connect() has not")
        if self._session is not None:
            self._session.manager.backward_ends()
        divisor = None if weight is None else _number("weight", weight)
        if divisor is not None and not 0 <= divisor < math.inf:
            raise ConfigError(f"run.all_reduce() has got the weight {divisor}; give 0 or more")
        if not isinstance(metrics, Mapping | None):
            raise ConfigError('run.all_reduce() takes metrics by name, as in {"loss": loss}')
        chosen = optimizers if optimizer is None else [optimizer]
        if step.share.adds_up and weight is None and step.uncleared.intersection(chosen):
            raise ConfigError(
                f"at step {self.step}, run.all_reduce() would add up gradients that it has reduced "
                "before. Call it once in a step, and optimizer.zero_grad() before run.split()"
            )
        values = {name: _number(name, value) for name, value in (metrics or {}).items()}
        if self._session is not None:
            number = 0 if optimizer is None else 1 + optimizers.index(optimizer)
            params = self._objects.trained(optimizer)
            values = self._session.all_reduce(number, params, step.share, divisor, values)
        step.reduced.update(chosen)
        step.uncleared.update(chosen)
        self._versions |= {each: _versions_of(each) for each in chosen}
        if len(step.reduced) == len(optimizers):
            self._own_rng.close()
        return values

    def map(self, function: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Returns `[function(item) for item in items]`, of which each machine computes a share.

        All machines get all results, in order. If a machine is gone, the others compute its items.

        Args:
            function: returns numbers, strings or tensors, also in lists, tuples and dicts. Tensors
                are moved to the CPU.
            items: the inputs, the same on all machines, such as the batches of an evaluation.
        """
        if self._step is not None and self._step.is_left:
            self._leave_loop()
        step = self._step
        if step is not None and step.share is not None and not step.reduced:
            raise ConfigError("call run.map() before run.split(), or after run.all_reduce()")
        every = list(items)
        session = None if self._is_closed else self._session

        def compute(index: int) -> Any:
            if session is not None:
                session.tracker.shows_life()
            return _as_sent(function(every[index]))

        if session is None or self._loops.is_behind:
            return [compute(index) for index in range(len(every))]
        return session.map(getattr(function, "__name__", "a function"), len(every), compute)

    def close(self) -> None:
        """Stores the trained model, and leaves the run. A listener waits for the other machines."""
        self._close(None)

    def __enter__(self) -> Run:
        return self

    def __exit__(
        self, kind: type | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._close(None if isinstance(error, SystemExit) and not error.code else error)

    def _gradient_versions(self) -> list[list[tuple[int, int]]]:
        return [_versions_of(optimizer) for optimizer in self._objects.optimizers]

    def _trains_any(self, objects: Objects) -> bool:
        return any(each in self._objects.optimizers for each in objects.optimizers)

    def _loop(self, items: Iterator[T]) -> Iterator[T]:
        if self._is_closed:
            raise ConfigError("this run is closed: call connect() again")
        self._leave_loop()
        for item in items:
            step = self._step = _Step()
            if self._session is not None:
                self._session.step_begins()
            try:
                yield item
            except GeneratorExit:  # The cause may be an error, so the next call ends the step.
                step.is_left = True
                if self._step is step:
                    self._own_rng.close()
                raise
            if self._step is not step:
                raise ConfigError("loops over run.steps() or run.batches() cannot be nested")
            if not step.reduced:
                raise ConfigError(
                    f"step {self.step} has ended without run.all_reduce(). Call it in every step, "
                    "also in one that the optimizer then skips"
                )
            self._end_step()
        self._equalize()

    def _end_step(self) -> None:
        step = self._step
        self._step = None
        self._own_rng.close()
        if step is not None and step.reduced:
            self._loops.step_ends()

    def _leave_loop(self) -> None:
        """Ends a loop that a `break` has left."""
        if self._step is not None:
            self._end_step()
            self._equalize()

    def _equalize(self) -> None:
        if self._session is not None:
            self._session.loop_ends(is_last=not self._loops.epochs_left)

    def _step_of(self, call: str) -> _Step:
        if self._step is None:
            raise ConfigError(f"{call} belongs into a loop over run.steps() or run.batches()")
        return self._step

    def _deal(self, cut: Cut, data: Any) -> Share:
        share = Share(cut.items, list(range(cut.items)), cut.unit == "micro-batch")
        if self._session is not None:
            share = self._session.deal(cut, data)
            self._own_rng.enter_context(self._session.own_rng())
        self._step_of("run.split()").share = share
        return share

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer not in self._step_of("optimizer.step()").reduced:
            raise ConfigError(
                f"at step {self.step}, optimizer.step() would see only this machine's gradients. "
                "Call run.all_reduce() after the backward pass"
            )
        if self._session is not None and self._session.is_skipped:
            self._skipping.enter_context(without_effect(optimizer))

    def _after_step(self, *_: Any) -> None:
        self._skipping.close()

    def _store_interrupted(self) -> None:
        if self._session is None or self._sidecar is None or self._loops.is_behind:
            return
        self._own_rng.close()
        step = self._step
        if step is not None and step.reduced:
            self._replica.at.advance()
        self._session.store_interrupted(repeats_step=step is not None and not step.reduced)

    def _close(self, error: BaseException | None) -> None:
        if self._is_closed or os.getpid() != self._process:
            return
        self._is_closed = True
        try:
            if error is None:
                self._end_step()
                self._equalize()
                self._loops.program_ends()
            elif isinstance(error, KeyboardInterrupt):
                self._store_interrupted()
        except BaseException as later:
            error = later
            raise
        finally:
            self._step = None
            with ExitStack() as stack, self._hooks, self._own_rng:
                if (sidecar := self._sidecar) is not None:
                    stack.push(lambda _, later, __: sidecar.close(_ending(later or error)))
                if self._session is not None:
                    stack.callback(self._session.close, is_complete=error is None)


def _close_at_exit(weak: ref[Run]) -> None:
    if (run := weak()) is not None:
        run.__exit__(None, ending_error(), None)


def _ending(error: BaseException | None) -> Ending:
    if error is None:
        return Ending()
    return Ending(f"{type(error).__name__}: {error}"[:4096], isinstance(error, KeyboardInterrupt))


def _experiment(objects: Objects, file_or_cell: str) -> list[str]:
    """Returns strings that identify the training, so that no other training's state is resumed."""
    settings = [sorted(each.defaults.items()) for each in objects.optimizers]
    checksum = crc32(repr((objects.outline(), settings, linecache.getlines(file_or_cell))).encode())
    is_script = hasattr(sys.modules["__main__"], "__file__")  # A kernel's arguments always differ.
    return ["python", *(sys.argv if is_script else ()), str(checksum)]


def _versions_of(optimizer: Optimizer) -> list[tuple[int, int]]:
    grads = (p.grad for group in optimizer.param_groups for p in group["params"][:1])
    return [(id(each), version_of(each)) for each in grads if each is not None]


def _number(name: str, value: Any) -> float:
    try:
        return float(value.detach() if isinstance(value, Tensor) else value)
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(f"run.all_reduce() needs {name!r} as a single number") from None


def _as_sent(result: Any) -> Any:
    """Returns a result after serializing it, as other machines would receive it."""
    if not tensor_file.is_plain(result):
        raise ConfigError(
            f"run.map() cannot send this {type(result).__name__}. Return numbers, strings or "
            "tensors, also in lists, tuples and dicts"
        )
    file = io.BytesIO()
    tensor_file.save(result, file)
    return tensor_file.load(file)
