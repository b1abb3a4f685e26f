"""How ranks resume together, whatever each of them has loaded.

A script may load one file per rank, the same file on all ranks, or only the inner optimizer's
state. Loading sends nothing, since a script may load on a single rank. Before the next local step
the ranks compare their states. A rank that has loaded nothing does so before its first step.

    all have their own state          the run continues bit-identically
    some have another rank's state    they take its model, round and outer state, but no residual
    only the inner optimizer's state  the same, but the outer state is reset, too
    some have none, or an older one   the newest round wins (offers.py), and a peer sends it
    states of different runs          all ranks raise the same ConfigError
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from thinwire.algorithm.exchange.consensus import Info, strict
from thinwire.base.private_apis.torch import version_of
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.consistency import checksum_of, decide_together
from thinwire.local_steps.runtime.offers import Offer, newest, of_different_runs, saved_sets
from thinwire.local_steps.worker.held import steps_taken
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine

MARK = "thinwire_round"
"""A key of the first parameter group in a saved state: the rounds begun, and the local steps since.
A plain optimizer that loads the state keeps this key, and drops the rest of the round state."""
SAME_FILE = "Load the same checkpoint on all ranks; if machines share no disk, copy it to each"


@dataclass(frozen=True)
class Loaded:
    """Describes the state that a rank has loaded since its last step.

    Args:
        kind: "own" for this rank's state; "other" for the state of another rank, or of a run with
            another number of ranks; "inner" for only the inner optimizer's state.
        local: the number of local steps since the last round, when the state was saved.
        why: for "inner", a sentence that says why the rest was not loaded.
        origin: identifies the run that saved the state; "" if the state does not say.
        versions: `versions_of` after the load, if the model did not hold the state's weights.
    """

    kind: Literal["own", "other", "inner"]
    local: int = 0
    why: str = ""
    origin: str = ""
    versions: int | None = None


def versions_of(worker: Worker) -> int:
    """Returns a number that changes when the script loads weights into the model."""
    return sum(version_of(p) for _, p in worker.named)


def compare_loaded(
    worker: Worker, loaded: Loaded | None, round: int, local: int, steps: int, lacks: bool = False
) -> CommCoroutine[Info]:
    """Compares the ranks' loaded states, and logs any lost state; all ranks must run this.

    Returns the decision of `judge_loaded`.

    Cost: 2 communication steps, about 100 bytes each way between every worker and rank 0.

    Args:
        worker: this worker.
        loaded: the state that this worker has loaded; None if it has loaded none.
        round: the number of rounds that the worker has begun.
        local: the number of its local steps since then.
        steps: the total number of local steps in those rounds.
        lacks: whether the worker was meant to load a state, and found none.

    Raises:
        ConfigError: the ranks have loaded incompatible states; raised on every rank.
    """
    settings, shard = worker.settings, worker.site.rank
    own: Info = {"at": [round, 0 if settings.timed else local]}
    if loaded is not None:
        own |= {"kind": loaded.kind, "steps": loaded.local, "why": loaded.why[:1000]}
        own |= {"origin": loaded.origin, "alone": loaded.versions == versions_of(worker)}
        # The next round compares weights that the script has loaded, and names the tensor.
        if worker.change is None:
            held = [worker.agreed, *(v for _, v in sorted(worker.state.outer.items()))]
            own["model"] = [shard, checksum_of(held, worker.device)]
        own |= _method_of(worker, round, steps)
    elif lacks:
        own["at"] = [0, 0]
    if not lacks and (loaded is None or loaded.kind == "inner"):
        own["moments"] = steps_taken(worker.inner)
    shards = worker.site.size
    judge = strict(lambda infos: judge_loaded(infos, settings.in_step, shards) | _method(infos))
    verdict = yield from decide_together(worker, own, judge, 0, long=worker.place[1] > 256)
    if "error" in verdict:
        raise ConfigError(verdict["error"])
    if "lost" in verdict and worker.members.is_first:
        log_warning("partial-resume", "%s", verdict["lost"])
    return verdict


def _method_of(worker: Worker, round: int, steps: int) -> Info:
    """Returns the settings that a loaded state may have changed, which other ranks may lack."""
    stages, agreed = worker.settings.auto_stages, worker.agreed_settings
    if stages is not None:
        return {"method": {"stages": stages.since(max(0, round - 1)), "steps": steps}}
    if worker.has_former_method:
        return {"method": {"H": agreed["H"], "outer": agreed["outer"]}}
    return {}


def _method(infos: list[Info]) -> Info:
    """Returns the method of the rank that has loaded most: an earlier default, or later stages."""
    known = [info["method"] for info in infos if "method" in info]
    if not known:
        return {}
    return {"method": max(known, key=lambda m: ("outer" in m, m.get("stages", [[0]])[-1][0]))}


def judge_loaded(infos: list[Info], in_step: bool, shards: int = 1) -> Info:
    """Decides how the ranks continue from the states that they have loaded.

    Args:
        infos: a description of each rank's loaded state, in rank order.
        in_step: whether all workers end each round together, with one model.
        shards: the number of ranks per worker.

    Returns:
        {} if the run continues bit-identically. Otherwise one of: an "error"; a description of the
        "lost" state; the workers that are "behind", with a "chain" of workers whose first member
        sends its state along it; or the "mark" that all ranks take from rank 0.

    Example:
        >>> own = {"at": [3, 0], "kind": "own", "steps": 0, "why": ""}
        >>> judge_loaded([own, own], in_step=True)
        {}
        >>> judge_loaded([{"at": [0, 0]}, own], in_step=True)
        {'chain': [1, 0], 'behind': [0]}
    """
    kinds = [info.get("kind") for info in infos]
    if not any(kinds):
        return {}
    others = {(info.get("kind"), info.get("moments"), *info["at"]) for info in infos[1:]}
    if kinds[0] == "inner" and others == {(None, infos[0].get("moments") or -1, 0, 0)}:
        # With `broadcast_from_rank0`, torch broadcasts all of rank 0's state except its `MARK`.
        return {"mark": infos[0]["at"]}
    exact = set(kinds) <= {"own", None}
    first = next(rank for rank, kind in enumerate(kinds) if kind)
    for rank, info in enumerate(infos):
        # Workers that send at their own times are in different rounds.
        comparable = in_step or bool(kinds[rank]) != bool(kinds[first])
        if comparable and info["at"] != infos[first]["at"]:
            found = _from_newest(infos, in_step, shards)
            both = f"rank {first} {_place(infos[first])}, but rank {rank} {_place(info)}"
            return {"error": f"{both}{found}. {SAME_FILE}"} if isinstance(found, str) else found
    models: dict[int, tuple[int, int]] = {}
    for rank, info in enumerate(infos):
        if "model" in info and (in_step or not exact):
            other, checksum = models.setdefault(info["model"][0], (rank, info["model"][1]))
            if checksum != info["model"][1]:
                both = f"ranks {other} and {rank} have loaded checkpoints of different runs"
                return {"error": f"{both}: their models differ. {SAME_FILE}"}
    return {} if exact else {"lost": _lost(infos, in_step, shards), "inner": "inner" in kinds}


def _from_newest(infos: list[Info], in_step: bool, shards: int) -> Info | str:
    """Returns the chain of workers that passes on the newest state, or why none can offer it."""
    N, loaded = len(infos) // shards, {r: info for r, info in enumerate(infos) if "kind" in info}
    if any(info["at"] != [0, 0] for rank, info in enumerate(infos) if rank not in loaded):
        return ", and has taken steps of its own"
    moments = sorted({tuple(info["at"]) for info in loaded.values()})
    offers = [
        Offer(r, moments.index(tuple(i["at"])), i["at"][0], N, r // shards, shards, r % shards,
              i.get("origin", ""))
        for r, i in loaded.items()
    ]  # fmt: skip
    # Each rank of a site identifies its run by its own part of the initial model.
    if any(of_different_runs(o for o in offers if o.shard == shard) for shard in range(shards)):
        return ", and they are of different runs"
    sets = saved_sets(offers)
    if not sets or (in_step and sets[-1].first.step < len(moments) - 1):
        return ", and no site has loaded the newest on all its ranks"
    best = newest(sets, N, shards) if in_step else min(sets, key=lambda saved: saved.workers)
    ranks = {worker: infos[worker * shards : (worker + 1) * shards] for worker in best.workers}
    # Without the round state only the model is left, and rank 0's model may have replaced it.
    senders = [w for w, own in ranks.items() if w == 0 or any(i["kind"] != "inner" for i in own)]
    if not senders:
        return ", and the newest lacks the state of the rounds"
    if in_step and len(moments) > 1:
        if len({o.step for o in offers if o.run}) < len(moments):
            return ", and they do not tell whether they are of one run"
        senders = [w for w in senders if not any(info.get("alone") for info in ranks[w])]
        if not senders:
            return ", and no rank has loaded the model that belongs to the newest"
    lacking = {rank // shards for rank in range(len(infos)) if rank not in loaded}
    behind = [w for w in range(N) if (w not in ranks if in_step else w in lacking)]
    # Workers with separate models cannot leave one out: all restart from the same model.
    others = behind if in_step else [w for w in range(N) if w != senders[0]]
    return {"chain": [senders[0], *others], "behind": behind}


def _place(info: Info) -> str:
    round, local = info["at"]
    steps = f" and {local} local step{'s' * (local != 1)}" if local else ""
    return (
        f"has loaded a checkpoint of round {round}{steps}" if "kind" in info else "has loaded none"
    )


def _lost(infos: list[Info], in_step: bool, shards: int) -> str:
    """Returns one log line that says where the run resumes, and which state is lost."""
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
    """Resets the exchange state that is inconsistent when some ranks lack their own state.

    A residual is kept. Replicas of neighbours, and an asynchronous master's counts, are reset.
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
