"""`connect` and `Run`. Calls in the wrong order raise an error, even on a single machine.

An *iteration* is one run of the loop's body. A *share* is the part of a step's samples or
micro-batches that one machine computes, and a `Cut` says how a step can be divided into shares.
A `Run` has a `Session` only if other machines can join, and a `Sidecar` (its own launcher process)
only if it has a session and `thinwire run` has not started it.
"""

from __future__ import annotations

import linecache
import math
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sized
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, cast
from weakref import WeakSet, ref

from isal.isal_zlib import crc32
from torch import Tensor
from torch.optim import Optimizer

from thinwire.base.arguments import whole
from thinwire.base.command import ON_CONNECT, command_options
from thinwire.base.ending import ending_error
from thinwire.base.log import show_log
from thinwire.base.private_apis.python import when_main_thread_ends
from thinwire.base.private_apis.torch import never_compiled, version_of
from thinwire.coordination.plans.cut import Cut
from thinwire.errors import ConfigError
from thinwire.sync.common.objects import Objects
from thinwire.sync.common.options import MachineOptions, check_command, restrict_peer_port
from thinwire.sync.common.wrappers import unwrapped
from thinwire.sync.connect.accumulation import Share
from thinwire.sync.connect.axes import CHECKED_BATCHES, BatchLayout, Dim, check_dim, select
from thinwire.sync.connect.iterations import Iteration, Iterations, LoopIterator, never_traced
from thinwire.sync.connect.loops import Loops
from thinwire.sync.connect.metrics import CountWatch, Metrics, parse_metrics, parse_number
from thinwire.sync.connect.replica import LoopReplica
from thinwire.sync.connect.results import packed, unpacked
from thinwire.sync.connect.session import Session
from thinwire.sync.connect.sidecar import Ending, Request, Sidecar
from thinwire.sync.gradients.widths import checked_width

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
            is a random number generator; `Variables` holds plain values. A machine that joins later
            gets their state. A loop that updates its weights by hand needs no optimizer.
        listen: the PORT or "HOST:PORT" at which other machines join this one.
        invitation: the listener's `Run.invitation`.
        machines: the number of machines that the first step waits for. More can join at any time.
        folder: where a listener stores the run; by default `thinwire-run-PORT`.
        peer_port: False keeps a machine that joins from opening a port for other machines. A PORT
            or "HOST:PORT" fixes that port, so that a container can publish it.
        min_bits: the fewest bits per gradient element that the run may choose: 16, 8, 4, 3, 2, 1,
            0.5 or 0.25. If the machines' values differ, the highest applies. By default the run
            measures how few bits the metric `loss` allows.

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
    user_objects = Objects(objects)
    whole("connect", "machines", machines, 1, MAX_MACHINES)
    asked_bits = 0.0 if min_bits is None else checked_width("connect: min_bits", min_bits)
    if listen is not None and invitation is not None:
        raise ConfigError("connect() takes listen= on one machine, and invitation= on the others")
    for earlier_run in [run for run in _OPEN_RUNS if run._trains_any(user_objects)]:
        # A notebook cell that has no `with` block is running again.
        earlier_run.__exit__(None, KeyboardInterrupt(), None)
    if invitation is None:
        invitation = os.environ.get("THINWIRE_JOIN")
    options = command_options()
    if not options and listen is None and invitation is None:
        if machines > 1 or folder is not None:
            raise ConfigError("connect() needs listen=PORT together with machines= or folder=")
        return Run(LoopReplica(user_objects), None, None)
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
        folder_name = None if folder is None else str(folder)
        experiment = _experiment(user_objects, sys._getframe(1).f_code.co_filename)
        sidecar = Sidecar(Request(port, invitation, folder_name, experiment, peer_port))
        options = sidecar.options
    try:
        machine_options = MachineOptions.of(options)
        machine_options = replace(
            machine_options, min_bits=max(machine_options.min_bits, asked_bits)
        )
        replica = LoopReplica(user_objects, machine_options.settings.get("outer_on"))
        session = Session(
            machine_options, replica, machines, sidecar.check if sidecar else lambda: None
        )
        return Run(replica, session, sidecar)
    except BaseException as error:
        if sidecar is not None:
            sidecar.close(_ending(error))
        raise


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
        self._iterations = Iterations(replica, session, self._loops)
        self._is_closed = False
        self._process = os.getpid()
        # The `_grad_versions` after each optimizer's last `all_reduce`, to detect a missing
        # `zero_grad`.
        self._versions: dict[Optimizer, list[tuple[int, int]]] = {}
        self._counts = CountWatch()
        self._checked_batches = 0
        _OPEN_RUNS.add(self)
        if session is not None:
            when_main_thread_ends(partial(_close_at_exit, ref(self)))

    @property
    def step(self) -> int:
        """The number of steps that the run has completed, and so the current step's number."""
        return self._iterations.step

    @property
    def index(self) -> int:
        """The current batch's index in its loader. Unlike `enumerate`, it survives a resume."""
        return self._replica.loop_position.index - (1 if self._iterations.is_replay else 0)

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
        """Whether `thinwire stop`, or the end of the run on other machines, has ended the loop."""
        return self._loops.was_stopped

    @never_compiled
    def steps(self, start: int, stop: int | None = None) -> LoopIterator[int]:
        """Yields step numbers like `range`. A machine that joins later begins at the run's step.

        Each step calls `split`, then `all_reduce`, and then steps its optimizer.
        """
        numbers = range(start) if stop is None else range(start, stop)
        self._check_open()
        items = self._loops.steps(numbers.start, numbers.stop)
        loop = self._iterations.loop(items, may_omit_reduce=False)
        return LoopIterator(loop, numbers.__len__, self._iterations)

    @never_compiled
    def epochs(self, count: int, stop: int | None = None) -> LoopIterator[int]:
        """Yields epoch numbers like `range`, so `epochs(1, 4)` yields 1, 2 and 3.

        A machine that joins later skips the completed epochs. In the current epoch, it draws the
        same random numbers as the other machines did before their loop.
        """
        numbers = range(count) if stop is None else range(count, stop)
        return LoopIterator(self._iterations.epochs(numbers.start, numbers.stop), numbers.__len__)

    @never_compiled
    def batches[T](self, loader: Iterable[T], dim: Dim | None = None) -> LoopIterator[T]:
        """Yields this machine's share of each batch. It replaces `steps` and `split`.

        A batch is a step if the loop calls `all_reduce` in it. Without that call, its gradient
        accumulates. If one machine omits the call in a batch in which the others make it, all leave
        that batch out.

        Args:
            loader: yields the same batches on all machines. A machine that joins later skips to
                the run's batch.
            dim: the dimension of the samples, such as 1 for time-first batches, or "list" for a
                list of samples. A tuple or a dict gives each field its own, and None there keeps a
                field whole. By default it is 0, which is checked against the loader's batch size.
        """
        check_dim(dim)
        self._check_open()
        layout = BatchLayout(loader, dim, is_strict=self._session is not None)
        shares = self._shares_of_batches(loader, layout)
        return LoopIterator(shares, lambda: len(cast(Sized, loader)), self._iterations)

    @never_compiled
    def share(self, samples: int) -> int:
        """Returns the number of samples that `batches` now gives this machine from `samples`.

        Call it to size a hidden state before the loop. The number changes if a machine joins or
        leaves, or turns out to be faster than the others.
        """
        whole("run.share", "samples", samples, 1, sys.maxsize)
        if self._session is None or self._is_closed:
            return samples
        self._loops.meet_before_first_loop()
        current = self._iterations.current
        is_in_iteration = current is not None and not current.is_left
        return self._session.share_of(self._sample_cut(samples), is_in_iteration)

    @never_compiled
    def split[T](self, micro_batches: Iterable[T]) -> Iterator[T]:
        """Yields this machine's share of a step's micro-batches, which is at least one.

        If another machine fails before it has finished its share, the loop also yields that work.

        Args:
            micro_batches: all micro-batches of the step, the same on all machines. They can be any
                objects, such as indices from which the loop loads its data.
        """
        return never_traced(self._split(micro_batches))

    def _split[T](self, micro_batches: Iterable[T]) -> Iterator[T]:
        """Implements `split`. A step may be split again after an `all_reduce`, as in a GAN."""
        step = self._iterations.current_for("run.split()")
        if step.share is not None and not (step.share.adds_up and step.reduced):
            raise ConfigError(
                "run.split() was called in a step that is split already, by run.batches() or by an "
                "earlier call. Split each step once before its run.all_reduce()"
            )
        step.until_reduced.close()
        items = list(micro_batches)
        if not items:
            raise ConfigError(f"run.split() got no micro-batch at step {self.step}")
        session = self._active_session(step)
        if session is not None and step.share is None:
            self._loops.check_data(items)
        share = self._assign_share(step, Cut("micro-batch", len(items)), items)
        step.uncleared = {
            optimizer
            for optimizer, reduced_versions in self._versions.items()
            if reduced_versions and reduced_versions == _grad_versions(optimizer)
        }
        step.is_splitting = True
        if session is None:
            yield from items
            step.is_splitting = False
            return
        versions = self._gradient_versions()
        session.mark_micro_batches()
        *earlier_indices, last_index = share.indices
        yield from (items[index] for index in earlier_indices)
        session.last_pass_begins(share)
        yield items[last_index]
        # A loop may collect its micro-batches first, and compute them only afterwards.
        if self._gradient_versions() != versions:
            session.mark_micro_batches()
        session.manager.backward_ends()
        while (extra_indices := session.uncomputed_share(share)) is not None:
            share.indices += extra_indices
            yield from (items[index] for index in extra_indices)
        step.is_splitting = False

    @never_compiled
    def all_reduce(
        self,
        metrics: Mapping[str, float | Tensor] | None = None,
        *,
        sums: Mapping[str, float | Tensor] | None = None,
        weight: float | Tensor | None = None,
        optimizer: Optimizer | None = None,
    ) -> dict[str, float]:
        """Replaces the gradients by the whole step's gradients. Call it before you clip or unscale.

        After `split`, the machines' gradients are added, as accumulation adds them. In `batches`,
        they are averaged by the number of samples, which suits a loss that is a mean. If a gradient
        is not finite on any machine, it becomes NaN on all, and `optimizer.step()` has no effect.

        If another machine has left the batch out, the gradients and the metrics are 0, and the rest
        of the loop's body changes none of the objects that `connect` was given.

        Args:
            metrics: values computed on this machine's share, which are reduced like the gradients.
                `thinwire status` shows the one that is named "loss".
            sums: further metrics that are always added up, such as the number of correct answers.
            weight: the count that this machine's loss averages over, such as its tokens. The
                result is then the weighted mean of all machines.
            optimizer: the optimizer whose gradients are reduced; by default all optimizers.

        Returns:
            The metrics and the sums of the whole step, the same on all machines.
        """
        step = self._iterations.current_for("run.all_reduce()")
        optimizers = self._objects.optimizers
        share = step.share
        if share is None or step.is_splitting:
            raise ConfigError(
                "run.all_reduce() must follow a complete loop over run.split(), once for all "
                f"micro-batches, but at step {self.step} it does not"
            )
        optimizer = unwrapped(optimizer)
        if optimizer is not None and optimizer not in optimizers:
            raise ConfigError("run.all_reduce() got an optimizer that was not passed to connect()")
        if self._session is not None:
            self._session.manager.backward_ends()
        divisor = None if weight is None else parse_number("weight", weight)
        if divisor is not None and not 0 <= divisor < math.inf:
            raise ConfigError(f"run.all_reduce() got the weight {divisor}; pass 0 or more")
        local_metrics = parse_metrics(metrics, sums)
        reduced_optimizers = optimizers if optimizer is None else [optimizer]
        if share.adds_up and weight is None:
            if step.uncleared.intersection(reduced_optimizers):
                raise ConfigError(
                    f"at step {self.step}, run.all_reduce() would add up gradients that it has "
                    "reduced before. Call it once in a step, and optimizer.zero_grad() before "
                    "run.split()"
                )
        elif metrics:
            self._counts.record(metrics, local_metrics.means)
        values = self._reduce(step, optimizer, divisor, local_metrics)
        step.reduced.update(reduced_optimizers)
        step.uncleared.update(reduced_optimizers)
        self._versions |= {opt: _grad_versions(opt) for opt in reduced_optimizers}
        if len(step.reduced) == len(optimizers):
            step.until_reduced.close()
        return values

    @never_compiled
    def map[T, R](self, function: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Returns `[function(item) for item in items]`, of which each machine computes a share.

        All machines get all results, in order. If a machine is gone, the others compute its items.

        Args:
            function: returns numbers, strings, tensors or a Hugging Face `ModelOutput`, also in
                lists, tuples and dicts. Tensors are moved to the CPU, and a `ModelOutput` loses its
                cache of keys and values.
            items: the inputs, the same on all machines, such as the batches of an evaluation.
        """
        step = self._iterations.current
        if step is not None and step.is_left:
            self._iterations.end_left_loop()
        elif step is not None and step.share is not None and not step.reduced:
            raise ConfigError("call run.map() before run.split(), or after run.all_reduce()")
        all_items = list(items)
        session = None if self._is_closed else self._session

        def compute(index: int) -> Any:
            if session is not None:
                session.tracker.shows_life()
            return packed(function(all_items[index]))

        is_without_effect = step is not None and step.undo is not None
        if session is None or self._loops.is_behind or is_without_effect:
            results = [compute(index) for index in range(len(all_items))]
        else:
            results = session.map(
                getattr(function, "__name__", "a function"), len(all_items), compute
            )
        return [unpacked(packed_result) for packed_result in results]

    @never_compiled
    def close(self) -> None:
        """Stores the trained model, and leaves the run. A listener waits for the other machines."""
        self._close(None)

    def __enter__(self) -> Run:
        return self

    @never_compiled
    def __exit__(
        self, kind: type | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._close(None if isinstance(error, SystemExit) and not error.code else error)

    def _check_open(self) -> None:
        if self._is_closed:
            raise ConfigError("this run is closed: call connect() again")

    def _shares_of_batches[T](self, loader: Iterable[T], layout: BatchLayout) -> Generator[T]:
        for batch in self._iterations.loop(self._loops.batches(loader), may_omit_reduce=True):
            step = self._iterations.current_for("run.batches()")
            fields = layout.find_fields(batch)
            share = self._assign_share(step, self._sample_cut(fields[0].samples), batch)
            if self._checked_batches < CHECKED_BATCHES:
                self._checked_batches += 1
                models = self._objects.trained_modules()
                step.until_reduced.enter_context(
                    layout.checking(models, fields, len(share.indices))
                )
            if (session := self._active_session(step)) is not None:
                session.last_pass_begins(share)
            yield batch if share.fraction == 1 else select(batch, fields, share.indices)

    def _sample_cut(self, samples: int) -> Cut:
        min_samples = 2 if self._objects.statistics() else 1  # BatchNorm refuses a single sample.
        return Cut("sample", samples, min_samples)

    def _active_session(self, step: Iteration) -> Session | None:
        """Returns the session, unless the other machines take no part in this iteration."""
        return self._session if step.undo is None else None

    def _assign_share(self, step: Iteration, cut: Cut, data: Any) -> Share:
        """Sets and returns `step.share`. In a session, it also starts this machine's own RNG."""
        step.share = Share(cut.items, list(range(cut.items)), cut.unit == "micro-batch")
        if (session := self._active_session(step)) is not None:
            step.share = session.assign_share(cut, data)
            step.until_reduced.enter_context(session.own_rng())
            if session.carried.is_watching and not step.reduced:
                session.carried.batch_begins(self._objects.trained_modules())
                step.until_reduced.callback(session.carried.passes_end)
        return step.share

    def _reduce(
        self,
        step: Iteration,
        optimizer: Optimizer | None,
        weight: float | None,
        local_metrics: Metrics,
    ) -> dict[str, float]:
        """Reduces the gradients for `all_reduce`, and returns the metrics of the whole step.

        If the iteration is a replay, or its batch is left out, the gradients are zeroed, and the
        rest of the iteration has no effect. A replay then returns the stored metrics of the last
        step, and a batch that is left out returns zeros.
        """
        assert step.share is not None
        values: dict[str, float] | None = local_metrics.means | local_metrics.sums
        if step.undo is not None:
            values = None
        elif self._session is not None:
            values = self._session.all_reduce(optimizer, step.share, weight, local_metrics)
        if values is not None:
            self._replica.metrics = self._replica.metrics | values if step.is_step else dict(values)
            step.is_step = True
            return values
        self._iterations.remove_effect(step)
        for p in self._objects.trained(optimizer):
            if p.grad is not None:
                p.grad.detach().zero_()
        stored_metrics = self._replica.metrics if step.is_replay else {}
        return {name: stored_metrics.get(name, 0.0) for name in local_metrics.names()}

    def _gradient_versions(self) -> list[list[tuple[int, int]]]:
        return [_grad_versions(optimizer) for optimizer in self._objects.optimizers]

    def _trains_any(self, objects: Objects) -> bool:
        if not (objects.has_optimizer or self._objects.has_optimizer):
            return any(module in self._objects.modules() for module in objects.trained_modules())
        return any(optimizer in self._objects.optimizers for optimizer in objects.optimizers)

    def _close(self, error: BaseException | None) -> None:
        if self._is_closed or os.getpid() != self._process:
            return
        self._is_closed = True
        try:
            if error is None and not self._is_interrupted(None):
                self._iterations.end_left_loop()
                self._iterations.equalize()
        except BaseException as later_error:
            error = later_error
            raise
        finally:
            self._leave(error)

    def _is_interrupted(self, error: BaseException | None) -> bool:
        """Returns whether an interrupt has ended the training, even if the script has caught it."""
        if isinstance(error, KeyboardInterrupt):
            return True
        if not (error is None or isinstance(error, SystemExit)):
            return self._iterations.holds_signal
        # Under `thinwire run`, the launcher's signal may end the loops before the script gets it.
        was_stopped = self._loops.was_stopped and self._session and self._session.was_signalled
        return self._iterations.is_interrupted or bool(was_stopped)

    def _leave(self, error: BaseException | None) -> None:
        """Closes the loops, the session and the sidecar, in that order, even if one fails."""
        signal_number = 0
        if self._is_interrupted(error):
            signal_number = self._iterations.signal or signal.SIGINT
            error = KeyboardInterrupt()
        with ExitStack() as stack:
            if (sidecar := self._sidecar) is not None:
                stack.push(lambda _, later_error, __: sidecar.close(_ending(later_error or error)))
            if self._session is not None:
                stack.callback(self._session.close, error is None, signal_number)
            stack.callback(self._iterations.close)
            if error is None:
                self._loops.program_ends()
            elif signal_number:
                self._iterations.store_interrupted()


def _close_at_exit(run_ref: ref[Run]) -> None:
    if (run := run_ref()) is not None:
        run.__exit__(None, ending_error(), None)


def _ending(error: BaseException | None) -> Ending:
    if error is None:
        return Ending()
    return Ending(f"{type(error).__name__}: {error}"[:4096], isinstance(error, KeyboardInterrupt))


def _experiment(objects: Objects, file_or_cell: str) -> list[str]:
    """Returns strings that identify the training, so that no other training's state is resumed."""
    settings = [sorted(optimizer.defaults.items()) for optimizer in objects.optimizers]
    checksum = crc32(repr((objects.outline(), settings, linecache.getlines(file_or_cell))).encode())
    is_script = hasattr(sys.modules["__main__"], "__file__")  # A notebook kernel's arguments vary.
    return ["python", *(sys.argv if is_script else ()), str(checksum)]


def _grad_versions(optimizer: Optimizer) -> list[tuple[int, int]]:
    """Returns the id and version counter of each group's first gradient, to detect a change."""
    grads = (p.grad for group in optimizer.param_groups for p in group["params"][:1])
    return [(id(grad), version_of(grad)) for grad in grads if grad is not None]
