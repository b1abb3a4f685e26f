"""How ranks resume together, whatever each of them has loaded.

A program may load a file for each rank, one file on all ranks, or only the inner optimizer's state.
Loading sends nothing, since a program may load on one rank alone. Before the next local step the
ranks compare what they have. So does a rank that has loaded nothing, before its first step.

    all have their own state        the run continues bit-identically
    some have another rank's        these take its model, round and outer state; no residual
    only the inner optimizer's      the same, but the outer state starts anew, too
    different rounds or models      all raise one ConfigError
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import Literal

from thinwire.errors import ConfigError
from thinwire.exchange.consensus import Info, strict
from thinwire.replica.worker import Worker
from thinwire.runtime.consistency import checksum_of, decide_together
from thinwire.transport import CommCoroutine

LOG = logging.getLogger("thinwire")
SAME_FILE = "Load the same checkpoint on all ranks; if machines share no disk, copy it to each"


@dataclass(frozen=True)
class Loaded:
    """What a rank has loaded since its last step.

    Args:
        kind: its "own" state; that of an "other" rank, or of another number of ranks; or the
            "inner" optimizer's alone.
        local: the local steps since the last round, when it was saved.
        why: for "inner", why the rest was not loaded, as a sentence.
    """

    kind: Literal["own", "other", "inner"]
    local: int = 0
    why: str = ""


def compare_loaded(
    worker: Worker, loaded: Loaded | None, round: int, local: int
) -> CommCoroutine[Info]:
    """Returns what `judge` finds, and logs what is lost; all ranks must run it.

    Cost: 2 steps, about a hundred bytes each way between every worker and rank 0.

    Args:
        worker: this worker.
        loaded: what it has loaded; None for nothing.
        round: the rounds that it has begun.
        local: its local steps since.

    Raises:
        ConfigError: the ranks are at different steps, or hold different models; on every rank.
    """
    settings, shard = worker.settings, worker.site.rank
    own: Info = {"at": [round, 0 if settings.timed else local]}
    if loaded is not None:
        own |= {"kind": loaded.kind, "steps": loaded.local, "why": loaded.why[:1000]}
        # The next round compares weights that the program has loaded, and names the tensor.
        if worker.change is None:
            held = [worker.agreed, *(v for _, v in sorted(worker.state.outer.items()))]
            own["model"] = [shard, checksum_of(held, worker.device)]
    judge = strict(lambda infos: judge_loaded(infos, settings.in_step, worker.site.size))
    verdict = yield from decide_together(worker, own, judge, 0)
    if "error" in verdict:
        raise ConfigError(verdict["error"])
    if "lost" in verdict and worker.members.is_first:
        LOG.warning("%s", verdict["lost"])
    return verdict


def judge_loaded(infos: list[Info], in_step: bool, shards: int = 1) -> Info:
    """Returns an "error", or what is "lost" in words; {} if the run continues bit-identically.

    Args:
        infos: what each rank has loaded, in rank order.
        in_step: whether all workers end each round together, with one model.
        shards: the ranks of each worker.

    Example:
        >>> own = {"at": [3, 0], "kind": "own", "steps": 0, "why": ""}
        >>> judge_loaded([own, own], in_step=True)
        {}
        >>> judge_loaded([own, {"at": [0, 0]}], in_step=True)["error"][:61]
        'rank 0 has loaded a checkpoint of round 3, but rank 1 has loa'
    """
    kinds = [info.get("kind") for info in infos]
    if not any(kinds):
        return {}
    exact = set(kinds) <= {"own", None}
    first = next(rank for rank, kind in enumerate(kinds) if kind)
    models: dict[int, tuple[int, int]] = {}
    for rank, info in enumerate(infos):
        # Workers that send at their own times are in different rounds.
        comparable = in_step or bool(kinds[rank]) != bool(kinds[first])
        if comparable and info["at"] != infos[first]["at"]:
            both = f"rank {first} {_place(infos[first])}, but rank {rank} {_place(info)}"
            return {"error": f"{both}. {SAME_FILE}"}
        if "model" in info and (in_step or not exact):
            other, checksum = models.setdefault(info["model"][0], (rank, info["model"][1]))
            if checksum != info["model"][1]:
                both = f"ranks {other} and {rank} have loaded checkpoints of different runs"
                return {"error": f"{both}: their models differ. {SAME_FILE}"}
    return {} if exact else {"lost": _lost(infos, in_step, shards), "inner": "inner" in kinds}


def _place(info: Info) -> str:
    round, local = info["at"]
    steps = f" and {local} local step{'s' * (local != 1)}" if local else ""
    return (
        f"has loaded a checkpoint of round {round}{steps}" if "kind" in info else "has loaded none"
    )


def _lost(infos: list[Info], in_step: bool, shards: int) -> str:
    """Returns in one line from where the run resumes, and what is lost."""
    lacking = [rank for rank, info in enumerate(infos) if info.get("kind") != "own"]
    info = next(infos[rank] for rank in lacking if "kind" in infos[rank])
    whose = "all ranks"
    if in_step and shards == 1 and 0 < len(lacking) < len(infos):
        whose = f"rank {lacking[0]}" if len(lacking) == 1 else f"{len(lacking)} ranks"
    n, their = info["steps"], "its" if whose.startswith("rank ") else "their"
    last = "last local step" if n == 1 else f"last {n} local steps"
    steps = f", with {their} {last}" if n else ""
    start = f"resumed after round {info['at'][0]}" if in_step else "the rounds restart"
    why = info["why"] or "For an exact resume, save and load the optimizer's state on each rank"
    return f"{start}, from the saved model. What {whose} had not sent yet is lost{steps}. {why}"


def keep_what_fits(worker: Worker) -> None:
    """Resets the exchange's state where it would not fit ranks that lack their own.

    A residual stays. Replicas of neighbours, and counts of an asynchronous master, start anew.
    """
    exchange = worker.settings.exchange
    if not worker.settings.in_step:
        worker.restart(worker.agreed.clone())
        return
    held = worker.state.exchange_state
    if any(exchange.state_field(name).on_resize == "reset" for name in held):
        kept = {n: v for n, v in held.items() if exchange.state_field(n).on_resize != "reset"}
        first = worker.first_state(worker.anchor).exchange_state
        worker.store(replace(worker.state, exchange_state={**first, **kept}))
