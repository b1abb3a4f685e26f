"""A worker that has loaded nothing, or an older state, receives the newest from a peer.

It gets the model, the outer state, the inner optimizer's state with its learning rates, and the
place of its schedulers. It keeps its RNGs, and its residual is empty. What the program itself
counts, such as the steps of its loop, cannot follow: the log says so.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from thinwire.algorithm.exchange.consensus import Info, first_problem
from thinwire.base import piecewise
from thinwire.base.heap import objects_of
from thinwire.base.warning import log_warning
from thinwire.errors import FrameError
from thinwire.local_steps.runtime.consistency import decide_together
from thinwire.local_steps.runtime.offers import ranks_named
from thinwire.local_steps.runtime.transfer import mapped, send_state, send_tensors, spread_like
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.waits import note_unequal_steps

State = dict[str, Any]
PLAIN = (int, float, str, bool, type(None), dict, list, tuple, Tensor)


def take_from_peer(
    worker: Worker, chain: list[int], save: Callable[[], State], load: Callable[[State], object]
) -> CommCoroutine[None]:
    """Gives the workers of a chain the state of its first; all ranks must run it.

    Args:
        worker: this worker.
        chain: the worker that sends, then those that receive.
        save: returns this rank's state, without copies.
        load: restores this rank from another's state.

    Raises:
        FrameError: a rank could not send, receive or load it; on every rank.
    """
    (rank, _, run), problem = worker.members.together, {}
    if worker.change is not None:
        # The program has loaded weights. The next round cannot compare them: not all ranks have.
        worker.take_change(worker.change)
    still = _unmoved(worker) if rank in chain else []
    sums = {"sums": [piecewise.checksum(t) for t in still]} if rank in chain else {}
    verdict = yield from decide_together(
        worker, sums, lambda infos: _differing(infos, worker.site.size), 0, long=True
    )
    if rank in chain:
        sent = _for_peers(worker, save()) if rank == chain[0] else None
        differing = [still[number] for number in verdict["apart"][worker.site.rank]]
        try:
            trouble = yield from send_tensors(differing, chain, rank, run)
            state = yield from send_state(sent, chain, rank, run)
            if trouble is not None:
                raise FrameError(str(trouble))
            if rank != chain[0]:
                _take(worker, state, load)
        except (FrameError, ValueError) as error:
            problem = {"problem": str(error)[:2000]}
    found = (yield from decide_together(worker, problem, first_problem, 0))["problem"]
    if found is not None:
        raise FrameError(
            f"the state of rank {chain[0]} did not reach {ranks_named(chain[1:])}: {found}. "
            "Copy its checkpoint to their machines, and load it there"
        )


def name_counters(worker: Worker, verdict: Info, round: int, position: int) -> None:
    """Warns that the loops of ranks which a peer has brought up to date may count from elsewhere.

    Args:
        worker: this worker.
        verdict: "chain" and "behind", as `judge_loaded` returns them.
        round: the round after which the run resumes.
        position: the local steps that it has taken.
    """
    behind = verdict["behind"]
    if not worker.members.is_simulated:
        note_unequal_steps(
            f"The run has resumed at step {position}, but {ranks_named(behind)} had not loaded "
            "that checkpoint, so your loop counts other steps there. Copy the newest checkpoint to "
            "all machines, and start again"
        )
    if worker.members.is_first or (worker.place[0] in behind and worker.site.rank == 0):
        log_warning(
            "missing-checkpoint",
            "%s loaded no checkpoint or an older one, and received round %d, step %d from rank %d, "
            "with the optimizer's state and the learning rate. Your loop's own step, epoch and "
            "data loader have not followed there. All ranks must take the same number of further "
            "steps, and save and evaluate at the same ones: count by the optimizer's `position`, "
            "or stop and copy rank %d's checkpoint to those machines",
            ranks_named(behind), round, position, verdict["chain"][0], verdict["chain"][0],
        )  # fmt: skip


def _unmoved(worker: Worker) -> list[Tensor]:
    """Returns this rank's part of the model's tensors that a state of its rounds may lack."""
    held = {id(t): t for t in (*(t for _, t in worker.frozen), *worker.shared.whole)}
    return [local(t) for t in held.values()]


def _differing(infos: list[Info], shards: int) -> Info:
    """Returns for each rank of a site the numbers of the tensors that differ between sites."""
    apart = []
    for shard in range(shards):
        sums = zip(*(info["sums"] for info in infos[shard::shards] if "sums" in info), strict=False)
        apart.append([number for number, each in enumerate(sums) if len(set(each)) > 1])
    return {"apart": apart}


def _for_peers(worker: Worker, state: State) -> State:
    """Returns a state without what belongs to its rank alone, and with the schedulers' states."""
    exchange, inner = worker.settings.exchange, state["inner"]
    kept = {n: v for n, v in state["mem"].items() if exchange.state_field(n).on_resize == "keep"}
    return {
        **{name: value for name, value in state.items() if name not in {*inner, "on_way"}},
        # A script's optimizer also saves the rounds' state, under a key of its own.
        "inner": {name: value for name, value in inner.items() if name != "thinwire"},
        "anchor": worker.agreed,
        "mem": kept,
        "schedulers": {
            name: {key: value for key, value in each.state_dict().items() if _is_plain(value)}
            for name, each in _schedulers(worker).items()
        },
    }


def _take(worker: Worker, state: State, load: Callable[[State], object]) -> None:
    params = params_of(worker.inner)
    for number, held in state["inner"].get("state", {}).items():
        state["inner"]["state"][number] = spread_like(held, params[number])
    theirs, own = state.pop("schedulers"), _schedulers(worker)
    load(state)
    for name in own.keys() & theirs.keys():
        own[name].load_state_dict({**own[name].state_dict(), **theirs[name]})
    worker.writes.frozen.accept()
    for p in params:
        # It is the gradient of the weights that were just replaced.
        p.grad = None


def _schedulers(worker: Worker) -> dict[str, Any]:
    """Returns the inner optimizer's schedulers by their class, if no two have the same."""
    inner = worker.inner
    everything = [*objects_of(LRScheduler, inner), *objects_of(ReduceLROnPlateau, inner)]
    ours = {
        id(each): each
        for each in everything
        if getattr(getattr(each, "optimizer", None), "param_groups", None) is inner.param_groups
    }
    # The state of a SequentialLR holds those of its parts.
    inside = {
        id(part)
        for each in ours.values()
        for value in vars(each).values()
        if isinstance(value, (list, tuple))
        for part in value
    }
    outer = [each for key, each in ours.items() if key not in inside]
    names = [type(each).__name__ for each in outer]
    return {name: each for name, each in zip(names, outer, strict=True) if names.count(name) == 1}


def _is_plain(value: Any) -> bool:
    others: list[Any] = []

    def note(each: Any) -> Any:
        if not isinstance(each, PLAIN) or type(each).__module__.startswith("numpy"):
            others.append(each)
        return each

    mapped(value, note)
    return not others
