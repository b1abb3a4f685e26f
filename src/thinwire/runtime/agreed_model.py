"""Lets programs read the model that all workers agree on, between two rounds.

Between rounds a worker's parameters hold local steps of its own. Where all replicas are equal after
each round, every worker still has the agreed model, as the anchor. So it can be evaluated, saved or
exported without another round:

    with optimizer.agreed_model():    the parameters are the agreed ones, then this worker's again
    model.state_dict()                between rounds: copies of the agreed tensors

Weights that the program itself has put into the model since the last step, such as an average, are
what it means to save: `state_dict` returns these as they are.

What this worker has learned since is saved in its own state (`LocalSGD.state_dict`). A trainer
loads one model and one optimizer for all ranks, before that state or after it; `AgreedModel` then
puts back what belongs to this worker.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any
from weakref import finalize, ref

import torch
from torch import Tensor, nn

from thinwire.base import flat, host, piecewise
from thinwire.base.flat import unwrapped_name
from thinwire.base.heap import objects_of
from thinwire.base.log import warn
from thinwire.errors import ConfigError
from thinwire.internals.torch import (
    BeforeCall,
    hook_state_dict,
    never_compiled,
    own_buffers,
    own_parameters,
    version_of,
)
from thinwire.replica.parameters import Given, unwrapped_module
from thinwire.replica.site import Named, held_as, local
from thinwire.replica.writes import Samples, Writes
from thinwire.runtime.consistency import agreed_by_all
from thinwire.runtime.modes import Modes
from thinwire.runtime.resume import MARK
from thinwire.runtime.runner import RoundRunner
from thinwire.runtime.state_hooks import AfterLoadHook, BeforeLoadHook, StateHook

LEARNED = "learned"
"""The key in a worker's state that holds what its model has learned since the last round."""
OWN_SCORE = (
    "the model is evaluated between two rounds: each rank scores its own local steps, whereas "
    "state_dict() gives the model that all ranks agree on. To score what you save, evaluate inside "
    "`with optimizer.agreed_model():`"
)
OWN_SAVED = (
    "the model has run without gradients on this rank's own weights, as a part of training, and "
    "state_dict() now gives the model that all ranks agree on. If that was an evaluation, run it "
    "in eval mode under torch.no_grad(), and not between a forward pass and its backward pass"
)
OWN_AVERAGE = (
    "the model is evaluated with weights that the program has put in, such as a moving average. If "
    "these follow model.parameters(), each worker has its own, and their scores differ. To stop or "
    "to lower the rate on all ranks at once, average the score over the ranks first"
)
LOST_STEPS = (
    "the program has changed the weights in place, and then loaded what state_dict() had returned. "
    "Between two rounds that is the agreed model, so this rank's steps since the last round are "
    "lost. To keep them, back up and restore model.parameters() themselves"
)
LOST_WRITE = (
    "the program has written to a tensor of state_dict(). Between two rounds that is a copy of the "
    "agreed model, so the write has not reached the model. Write to the parameter itself, under "
    "torch.no_grad(), or call load_state_dict()"
)
NO_OVERLAP = (
    "state_dict() is read after every step, and waits each time for the late round on its way: so "
    "late= overlaps nothing. For a moving average read model.parameters(), or leave out late="
)


@dataclass
class Aside:
    """This worker's own tensors, kept while the model holds the agreed ones.

    Args:
        own: copies of them.
        shown: (d,) float32, what the parameters hold meanwhile.
        versions: the parameters' version counters, summed, after `shown` was written.
        changed: whether the program had written to the parameters since the last step.
        common: whether all workers see the same model.
        seen: the watched entries of the parameters, as the last step left them.
        kept: identities of the tensors that the program had written to, and that stay.
    """

    own: list[Tensor]
    shown: Tensor
    versions: int
    changed: bool
    common: bool
    seen: Samples
    kept: set[int]


@dataclass
class Own:
    """This worker's own tensors and optimizer state, while a checkpoint for all ranks is loaded.

    They are kept until its next local step.

    Args:
        inner: the state of its inner optimizer, if it was loaded from a checkpoint.
        held: its own value of each tensor, by the tensor's identity.
        went_back: whether the program has loaded an earlier model of this run to end with it, for
            all that is known: not to resume, and not to undo a swap.
    """

    inner: dict[str, Any] | None = None
    held: dict[int, Tensor] = field(default_factory=dict)
    went_back: bool = False


class AgreedModel:
    """Shows the agreed model in place of a worker's own.

    Args:
        runner: the worker's runner.
        given: what `LocalSGD` was given; `state_dict` of its modules returns agreed tensors.
        modes: the train and eval modes of the inner optimizer.

    Attributes:
        was_loaded: whether the program has loaded a state into the model since the last step.
        scored_own: whether it has since run the model without gradients, on this worker's own
            weights, although it does not know of `agreed_model()`.
    """

    def __init__(self, runner: RoundRunner, given: Given, modes: Modes) -> None:
        self._runner, self._worker, self._modes = runner, runner.worker, modes
        self._depth = 0
        self._aside: Aside | None = None
        self._own: Own | None = None
        self._versions_at_step: int | None = None
        self._writes, self.was_loaded, self.scored_own = (
            Writes(self._worker.follows_edits),
            False,
            False,
        )
        self._handed: list[tuple[Tensor, int]] = []
        self._reads_in_a_row, self._read, self._looked = 0, False, False
        self._since_read, self._own_is_lost = Writes(), False
        self._warned: set[str] = set()
        self._laid_out: tuple[Named, dict[int, slice]] = ([], {})
        self._module = given if isinstance(given, nn.Module) else None
        self._hooked = False
        if self._module is not None:
            self._hook(self._module.modules())

    def _hook(self, modules: Iterable[nn.Module]) -> None:
        """Makes `state_dict` of these modules return agreed tensors."""
        if self._hooked:
            return
        self._hooked = True
        hooks = StateHook(self), BeforeLoadHook(self), AfterLoadHook(self)
        for module in modules:
            hook_state_dict(module, hooks[0], hooks[1])
            # The method of a scripted module refuses, although the hook works.
            nn.Module.register_load_state_dict_post_hook(module, hooks[2])  # type: ignore[no-untyped-call]
        self_ = ref(self)
        self._worker.unsent.reads_agreed = lambda: (me := self_()) is not None and me.in_states
        self._worker.unsent.holds_own = lambda: (
            (me := self_()) is not None and me.holds_own_weights()
        )
        self._worker.unsent.lacks = lambda: (0, 0) if (me := self_()) is None else me._lacks()

    def _lacks(self) -> tuple[int, int]:
        """Returns how many of the last steps `state_dict` now lacks, and the steps of the run."""
        lacks = self.in_states and not self.holds_other_weights()
        return min(self._runner.local, self._worker.unsent.steps) * lacks, self._runner.position

    def _warn(self, text: str, of_all: bool = True) -> None:
        """Warns once; of what all ranks do alike, on the first rank alone."""
        if text not in self._warned and (self._worker.members.is_first or not of_all):
            self._warned.add(text)
            warn(text)

    def watch_scores(self) -> None:
        """Warns once if the model is evaluated while it holds this worker's own local steps."""
        worker, self_ = self._worker, ref(self)
        if self._module is None or not worker.has_others or worker.members.is_simulated:
            return

        def called(module: nn.Module, _: Any) -> None:
            if not (module.training or torch.is_grad_enabled() or (me := self_()) is None):
                me._scored()

        # Programs call a wrapper or the module in it, and compiled code does not report its calls.
        for module in {self._module, unwrapped_module(self._module)}:
            watching = BeforeCall(module, never_compiled(called))
            watching.start()
            finalize(self, watching.stop)

    def _scored(self) -> None:
        own = self._worker.ahead and not (self._depth or self._worker.reads_own)
        due = own and self._worker.members.is_first and OWN_SCORE not in self._warned
        if due and not self.holds_other_weights():
            self._warn(OWN_SCORE)

    def name_own_average(self) -> None:
        """Warns once if an evaluation finds other weights that no `load_state_dict` has put in."""
        due = self._worker.members.is_first and OWN_AVERAGE not in self._warned
        if due and not self.was_loaded and self.holds_other_weights():
            self._warn(OWN_AVERAGE)

    def _hook_owners(self, even_alone: bool = False) -> None:
        """Finds the modules of parameters that were given alone, as to one of two optimizers."""
        if self._worker.members.is_simulated and not self._worker.settings.overlaps:
            # Each of perhaps a thousand workers would search the heap, and after a round that is
            # on time the parameters are the agreed ones anyway.
            return
        if not self._hooked and (self._worker.has_others or even_alone):
            own = {id(p) for _, p in self._worker.named}
            modules = objects_of(nn.Module, made_after=self._worker.named[0][1])
            held = ((m, own_parameters(m)) for m in modules)
            owners = [m for m, params in held if any(id(p) in own for p in params.values())]
            self._hook(owners)
            if self._worker.has_others:
                self._worker.shared.follow(owners, self._worker.named)

    # In the parameters themselves.

    @contextmanager
    def shown(self, mean: bool = False, as_saved: bool = False) -> Iterator[None]:
        """Puts the agreed model into the parameters; see `LocalSGD.agreed_model`.

        Args:
            mean: as there.
            as_saved: shows what `state_dict` returns, so the program's own weights stay. This is
                for a program that does not know of the block.
        """
        worker = self._worker
        if self._depth == 0:
            worker.check_frozen(agreed=not worker.ahead)
            self._show(mean, self._programs_own() if as_saved else set())
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if self._depth == 0:
                self._hide(unseen=as_saved)
                if worker.members.fixed:
                    worker.check_frozen(agreed=True)

    def check_hidden(self, call: str) -> None:
        """Raises a ConfigError if training is about to continue inside `agreed_model()`."""
        if self._depth:
            raise ConfigError(
                f"{call} was called inside agreed_model(), where the model holds what all workers "
                "agree on, without this one's local steps since: leave the `with` block first"
            )

    def _show(self, mean: bool, kept: set[int]) -> None:
        runner, worker = self._runner, self._worker
        runner.finish_begun()
        apart = mean and not worker.settings.exchange.replicates
        if not (worker.ahead or apart) or all(id(p) in kept for _, p in worker.named):
            return
        agreed = runner.run_coroutine(agreed_by_all(worker)) if apart else worker.agreed
        # If the host keeps the anchor, the device has no room for a second model.
        there = host.CPU if worker.settings.outer_on == "cpu" else None
        own = [t.detach().to(there or t.device, copy=True) for t in self._tensors()]
        changed = self.program_wrote
        worker.write_agreed()
        if apart:
            flat.write(agreed, worker.params)
            params = [p for _, p in worker.named]
            runner.run_coroutine(worker.site.broadcast_in_site(params, worker.at_site))
        with torch.no_grad():
            for t, tensor, held in zip(self._identities(), self._tensors(), own, strict=True):
                if t in kept:
                    tensor.copy_(held)
        worker.tracked.written()
        common = apart or worker.settings.in_step
        self._aside = Aside(own, agreed, self._versions(), changed, common, self._writes.seen, kept)
        self._writes.note(worker.named)

    def _hide(self, unseen: bool) -> None:
        aside, self._aside = self._aside, None
        if aside is None:
            return
        stay = self._written_inside(aside)
        if 2 * len(stay) > len(self._worker.named):
            # The program has loaded other weights meanwhile: training continues from them.
            return
        # Statistics that the program had reset hold what it has measured since.
        left = stay | (aside.kept - self._layout.keys())
        with torch.no_grad():
            for t, tensor, own in zip(self._identities(), self._tensors(), aside.own, strict=True):
                # A penalty on the weights may be in autograd's graph already, and would be refused
                # after a write that torch counts.
                place = tensor.data if unseen else tensor
                if t not in left:
                    flat.once_each(place).copy_(flat.once_each(own, like=tensor))
        if self._worker.ahead or not stay:
            self._worker.tracked.written()
        self._modes.restored()
        self._writes.seen = aside.seen
        if self._read:
            self._since_read.note(self._worker.named)
        if not (aside.changed or stay):
            self._versions_at_step = self._versions()

    def _written_inside(self, aside: Aside) -> set[int]:
        """Returns the parameters to which the program has given other values inside the block."""
        written = self.written()
        if self._versions() == aside.versions:
            return written
        # A program may have swapped averages in and out again, which also raises the versions.
        named = self._worker.named
        pieces = self._worker.site.pieces(named)
        parts = torch.split(aside.shown, [p.numel() for p in pieces])
        usual = self._writes.found(named, usual_too=True) - written
        return written | {
            id(p)
            for (_, p), part, piece in zip(named, parts, pieces, strict=True)
            if id(p) not in aside.kept | usual
            and not piecewise.equal(part.view(piece.shape), piece)
        }

    def written(self) -> set[int]:
        """Returns the identities of the parameters that the program has given other values.

        Inside `shown` these are the writes since the block began, else those since the last step.
        """
        return self._writes.found(self._worker.named)

    def _programs_own(self) -> set[int]:
        """Returns the tensors that an evaluation must find as the program has left them."""
        return self.written() | self._worker.shared.were_reset()

    def holds_own_weights(self) -> bool:
        """Returns whether the model holds this worker's local steps, and not the agreed weights."""
        return self._worker.ahead and self._aside is None and not self.holds_other_weights()

    def trains_on_from_others(self) -> bool:
        """Returns whether training is about to continue from other weights than the last step's.

        Writes of the size of a few steps, as Lookahead makes them, are part of a local update.
        """
        # Once for a step, since on a device it is a wait.
        looked, self._looked = self._looked, True
        named = self._worker.named
        if looked or len(self._writes.found(named, sparse_too=False)) < len(named):
            return False
        if others := self.was_loaded or self._writes.are_far(named):
            self._worker.edits.add(*self._writes.step_begins(named))
            self._writes.forget_usual()
        return others

    def holds_other_weights(self) -> bool:
        """Returns whether the program has put a whole other model into the parameters."""
        return len(self.written()) == len(self._worker.named)

    @contextmanager
    def others_set_aside(self) -> Iterator[None]:
        """Lets a round run although the program has put other weights in, and restores them."""
        if not self.holds_other_weights():
            yield
            return
        held = [host.to_cpu(t.detach()).clone() for t in self._tensors()]
        self._runner.return_to_agreed()
        try:
            yield
        finally:
            for tensor, values in zip(self._tensors(), held, strict=True):
                flat.once_each(tensor.detach()).copy_(flat.once_each(values, like=tensor))

    def keep_saved(self) -> None:
        """Gives up the local steps since the last round, and keeps what `state_dict` gives."""
        self._runner.finish_begun()
        self._show(False, self._programs_own())
        self._aside = None
        self._runner.drop_local_steps()

    def _tensors(self) -> list[Tensor]:
        """Returns this rank's local tensors of the parameters, and the shared buffers."""
        worker = self._worker
        worker.shared.follow_assigned()
        return [*(local(p) for _, p in worker.named), *map(local, worker.shared.whole)]

    def _identities(self) -> list[int]:
        """Returns the identities by which the model knows the tensors of `_tensors`."""
        return [*(id(p) for _, p in self._worker.named), *map(id, self._worker.shared.whole)]

    def _versions(self) -> int:
        return sum(version_of(p) for _, p in self._worker.named)

    # In the module's `state_dict`.

    @property
    def in_states(self) -> bool:
        """Whether `state_dict` of the module now returns agreed tensors in place of its own."""
        worker = self._worker
        return not worker.reads_own and worker.has_others and bool(self._depth or worker.ahead)

    @property
    def differs_in_states(self) -> bool:
        """Whether `state_dict` now returns different models on different workers."""
        worker = self._worker
        if not worker.has_others or (self._aside is not None and self._aside.common):
            return False
        own_models = not worker.settings.in_step and worker.members.fixed
        return own_models or (worker.ahead and not self.in_states)

    def state_is_read(self) -> set[int] | None:
        """Returns the parameters that `state_dict` returns as they are; None for all tensors."""
        written = self.written()
        if len(written) == len(self._worker.named):
            return None
        self._read = True
        self._since_read.note(self._worker.named)
        if self._aside is not None:
            # Copies, since the model gets this worker's own tensors back.
            return set()
        if self.scored_own:
            self._warn(OWN_SAVED, of_all=False)
        settings = self._worker.settings
        chooses = settings.stages or (settings.late == "auto" and not settings.timed)
        if self._reads_in_a_row > 1 and chooses:
            # Each read would wait for a late round, which would cost loss and save no time.
            self._runner.pacer.overlaps = False
        elif self._reads_in_a_row > 1 and self._runner.is_exchanging:
            self._warn(NO_OVERLAP, of_all=False)
        return written

    def hand_out(self, copied: Tensor) -> None:
        """Notes a copy that `state_dict` returns, to find out later whether it was written to."""
        if type(copied) is Tensor and not copied.is_inference() and LOST_WRITE not in self._warned:
            # This shares the copy's version, and none of its memory.
            alias = copied.detach()
            alias.data = copied.new_empty(0)
            self._handed.append((alias, version_of(alias)))

    def buffers(self) -> dict[int, Tensor]:
        """Returns copies of the shared buffers as all workers agree on them, by their identity."""
        self._runner.finish_begun()
        self._worker.shared.follow_assigned()
        return self._worker.shared.agreed_copies()

    def of(self, tensor: Tensor, buffers: dict[int, Tensor] | None = None) -> Tensor | None:
        """Returns a copy of a tensor as all workers agree on it, or None if no round moves it.

        Args:
            tensor: a parameter or a buffer.
            buffers: what `buffers` has returned, for a caller that asks for many.
        """
        self._runner.finish_begun()
        whole, entries = self._worker.copies.of(tensor), self._layout.get(id(tensor))
        if whole is None and entries is None:
            agreed = (self.buffers() if buffers is None else buffers).get(id(tensor))
            return agreed if agreed is None or self._aside is None else tensor.detach().clone()
        if self._aside is not None:
            return tensor.detach().clone()
        held = torch.empty_like(local(tensor).detach())
        values = self._worker.agreed[entries].view(held.shape) if whole is None else whole
        return held_as(tensor, held.copy_(values))

    @property
    def _layout(self) -> dict[int, slice]:
        """Each tensor's place in the anchor, by its identity."""
        named, site = self._worker.named, self._worker.site
        if self._laid_out[0] is not named:
            ends = accumulate((piece.numel() for piece in site.pieces(named)), initial=0)
            entries = {id(p): slice(*at) for (_, p), at in zip(named, pairwise(ends), strict=True)}
            self._laid_out = named, entries
        return self._laid_out[1]

    # In the state that a worker saves, and the checkpoints that a program loads beside it.

    def learned(self, copies: bool = True) -> dict[str, Any]:
        """Returns what this worker's model holds apart from the agreed one, for its own state.

        Args:
            copies: False returns the model's own tensors, which its next step overwrites.
        """
        worker = self._worker
        if not worker.members.fixed:
            # Workers that do not wait for this one will have continued by the time it returns.
            return {}
        if not worker.has_others and not worker.ahead:
            # A single worker saves only its local steps, which agreed_model() hides; it has none.
            return {}
        tensors = self._aside.own if self._aside else self._tensors()
        held, shared = tensors[: len(worker.named)], tensors[len(worker.named) :]
        if worker.settings.shares_all_buffers:
            shared = list(map(worker.site.piece, worker.shared.whole, shared))
        parts = {
            "parameters": held if worker.ahead or not worker.settings.in_step else [],
            "shared": shared,
            "buffers": [b for _, b in self._own_buffers()],
        }
        names = {"buffer_names": [name for name, _ in self._own_buffers()]}
        kept = Tensor.clone if copies else Tensor.detach
        taken = {part: [kept(t.detach()) for t in each] for part, each in parts.items()}
        return {LEARNED: {**taken, **names}}

    def restore(self, state: dict[str, Any], own: bool = True) -> None:
        """Restores in the model what this worker had learned when it saved this state.

        Args:
            state: a `state_dict` that the runner has loaded.
            own: False if another rank has saved it.
        """
        self._hook_owners(even_alone=LEARNED in state)
        self._aside = None
        self._own = Own(state["inner"], went_back=self._versions_at_step is not None)
        # Until the ranks compare what they have loaded, the other ranks' rows are the model's.
        self._worker.copies.keep(self._worker.moved)
        self._restore_learned(state.get(LEARNED) if own else None)
        self._writes.note(self._worker.named)

    def _restore_learned(self, learned: dict[str, Any] | None) -> None:
        assert self._own is not None
        if learned is None:
            return
        worker, named = self._worker, () if self._module is None else self._module.named_buffers()
        # A state that was saved with buffers="local" has the statistics among these.
        buffers = {unwrapped_name(name): buffer for name, buffer in named}
        saved = dict(zip(learned["buffer_names"], learned["buffers"], strict=True))
        pairs = [
            *zip([p for _, p in worker.named], learned["parameters"], strict=False),
            *zip(worker.shared.tensors, learned["shared"], strict=False),
            *((buffers[name], value) for name, value in saved.items() if name in buffers),
        ]
        self._own.held = {id(tensor): value for tensor, value in pairs}
        self._put_back([tensor for tensor, _ in pairs])
        if learned["parameters"]:
            # The model is as the last step left it, so what comes next is the program's write.
            worker.edits.ignores_next = False

    @property
    def program_wrote(self) -> bool:
        """Whether the program has written to the parameters since the last step or round."""
        if self._versions_at_step is None:
            return False
        return self._versions_at_step != self._versions() or self.holds_other_weights()

    def ends_written(self) -> bool:
        """Returns whether training ends with weights that the program has put into the model.

        If it has loaded a checkpoint of this run, the model holds this worker's local steps of
        then, for training to continue. They are taken out again: the checkpoint's model is agreed.
        """
        worker, own = self._worker, self._own
        if own is None or not own.went_back or not worker.members.fixed or self.written():
            return self.program_wrote
        if not worker.settings.in_step:
            return self.program_wrote
        self._runner.finish_begun()
        worker.write_agreed()
        return True

    def step_begins(self) -> None:
        """Notes that a local step begins with the weights that the model holds now."""
        if self._hooked or not self._worker.members.is_simulated:
            self._worker.edits.add(*self._writes.step_begins(self._worker.named))
        self._worker.inner_watch.step_begins(self._worker.named)

    def stepped(self) -> None:
        """Notes a local step or a round: weights loaded later are the program's own choice."""
        self._own, self._versions_at_step = None, self._versions()
        self.was_loaded = self.scored_own = self._looked = self._own_is_lost = False
        self._worker.edits.ignores_next = False
        if self._hooked or not self._worker.members.is_simulated:
            self._writes.note(self._worker.named)
        self._reads_in_a_row, self._read = (self._reads_in_a_row + 1) * self._read, False
        handed, self._handed = self._handed, []
        if any(version_of(alias) != version for alias, version in handed):
            self._warn(LOST_WRITE, of_all=False)
        self._hook_owners()

    def model_is_loaded(self, module: nn.Module) -> None:
        """Keeps a module's tensors between two rounds, before something is loaded into it.

        Programs load averages to evaluate them, and then load what `state_dict` had returned. If
        they have not read it since the last step, they go back to an earlier model for good.
        """
        self.was_loaded = True
        if self._aside is not None:
            return
        backed_up = self._read and self._worker.ahead and self.in_states and not self._own_is_lost
        if self._own is None and backed_up:
            self._own_is_lost = bool(self._since_read.found(self._worker.named))
            self._own = None if self._own_is_lost else Own(went_back=True)
        if self._own is not None and self._own.inner is None:
            moved = {*self._layout, *map(id, self._worker.shared.whole)}
            for p in (*own_parameters(module).values(), *own_buffers(module).values()):
                if p is not None and id(p) in moved and id(p) not in self._own.held:
                    self._own.held[id(p)] = local(p).detach().clone()

    def model_loaded(self, module: nn.Module) -> None:
        """Restores this worker's own tensors, if the agreed ones were loaded over them."""
        own = [p for p in own_parameters(module).values() if p is not None]
        moved = [p for p in own if id(p) in self._layout] if self._own_is_lost else []
        if moved and self._aside is None and self._are_agreed(moved):
            self._warn(LOST_STEPS, of_all=False)
        if self._own is None or (self._own.inner is None and self._aside is not None):
            return
        buffers = [b for b in own_buffers(module).values() if b is not None]
        if self._own.inner is not None and not self._worker.members.fixed:
            self._put_back_agreed([*own, *buffers])
        elif self._own.inner is not None and self._worker.site.size > 1:
            self._keep_other_rows([*own, *buffers])
        if not self._own.held:
            return
        # Gossip workers share no model, so a checkpoint for all ranks does not hold theirs.
        resumed = self._own.inner is not None
        shared = not resumed or (self._worker.settings.in_step and self._worker.members.fixed)
        if shared and not self._are_agreed(own if resumed else [*own, *buffers]):
            # These are other weights, which the program wants to continue from.
            self._own.went_back = False
            return
        self._put_back([*own, *buffers])

    def _keep_other_rows(self, tensors: Sequence[Tensor]) -> None:
        """Takes the rows that this rank's loaded state lacks from the model that is loaded now."""
        worker = self._worker
        for tensor in tensors:
            if (whole := worker.copies.of(tensor)) is None:
                continue
            worker.copies.keep([tensor])
            if (entries := self._layout.get(id(tensor))) is not None:
                rows = worker.site.piece(tensor, whole)
                rows.copy_(worker.agreed[entries].view(rows.shape))

    def _are_agreed(self, tensors: Iterable[Tensor]) -> bool:
        """Returns whether these tensors hold the agreed values, as far as rounds move them."""
        pairs = ((self.of(tensor), tensor) for tensor in tensors)
        return all(a is None or torch.equal(local(a), local(t).detach()) for a, t in pairs)

    def inner_loaded(self, inner: torch.optim.Optimizer) -> None:
        """Restores this worker's own moments, if another rank's were loaded over them."""
        own, self._own = self._own, None
        if own is None or own.inner is None:
            self._own = own
        elif same_moment(inner.state_dict(), own.inner):
            inner.load_state_dict(copy.deepcopy(own.inner))
            self._own = own

    def _put_back_agreed(self, tensors: Iterable[Tensor]) -> None:
        """Undoes the loading of a checkpoint's model: the group has trained on since."""
        with torch.no_grad():
            for tensor in tensors:
                if (agreed := self.of(tensor)) is not None:
                    local(tensor).copy_(local(agreed))
        self._worker.tracked.written()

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
    left_out = "params", MARK
    groups = [
        {n: _plain(v) for n, v in g.items() if n not in left_out} for g in state["param_groups"]
    ]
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
