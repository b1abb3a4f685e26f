"""How the ranks of a job resume from their folders, which they may share or not.

    1. Each rank offers the files that it sees, and all learn the newest set (runtime/offers.py).
    2. A rank receives the files of that set that it needs and does not see.
    3. Each claims its folder, and loads its state. If one fails, all raise its error.

That takes two exchanges among all ranks. Where ranks share a folder, each reads its own files
first. Only if these form no complete newest set do they read all files, in one more exchange.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import IO, Any

from thinwire.algorithm.exchange.consensus import Info, first_problem
from thinwire.base.files import ReadAt
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, SnapshotError, ThinwireError
from thinwire.local_steps.optimizer import LocalSGD, note_restored
from thinwire.local_steps.runtime.consistency import decide_together, mean_of
from thinwire.local_steps.runtime.offers import (
    Offer,
    deliveries,
    newest,
    of_different_runs,
    saved_sets,
)
from thinwire.local_steps.runtime.transfer import (
    broadcast_inner_in_site,
    deliver,
    global_rank,
    takes_part,
)
from thinwire.snapshots.content import OF_LAST_ROUND, RunState, head_of
from thinwire.snapshots.folder import File, RankFiles
from thinwire.snapshots.frozen import NAME as FROZEN
from thinwire.snapshots.frozen import digest_of
from thinwire.snapshots.regroup import Regrouping, read_state
from thinwire.transport.ranks import CommCoroutine

LOG = logging.getLogger("thinwire")


@dataclass(frozen=True)
class Started:
    """The result of a rank's start: its files, and the snapshot from which it resumed.

    Args:
        files: the rank's snapshot files; it has claimed their folder.
        plan: describes the snapshot from which the rank resumed; None in a new run.
        holds: whether the rank's own folder holds a file of that snapshot.
    """

    files: RankFiles
    plan: Regrouping | None
    holds: bool


def start(run: RunState, open_files: Callable[[], RankFiles]) -> CommCoroutine[Started]:
    """Restores a run from the newest round that any rank can offer; all ranks must run it.

    Raises:
        ConfigError, SnapshotError: as in `Snapshots.resume`; on all ranks, and no file was changed.
    """
    optimizer, worker = run.optimizer, run.optimizer.worker
    opened: list[RankFiles] = []

    def look(checked: dict[str, str] | None = None) -> Info:
        if not opened:
            run.check()
            opened.append(open_files())
        return _offered(run, opened[0], checked)

    judge = partial(choose_snapshot, shards=worker.site.size)
    verdict = yield from meet(optimizer, look, judge)
    if "checked" in verdict:
        verdict = yield from meet(optimizer, partial(look, verdict["checked"]), judge)
    (files,) = opened
    if "error" in verdict:
        raise (ConfigError if verdict["config"] else SnapshotError)(f"{files}: {verdict['error']}")
    plan = verdict["plan"] and Regrouping(**verdict["plan"])
    run.names.update(verdict["names"])
    try:
        counts = yield from _load(run, files, plan, verdict)
        if plan is not None and not plan.is_identical:
            yield from _settle(optimizer, plan)
        if plan is not None and worker.members.resumes_together:
            # A rank's file has only its own rows of the global model.
            yield from worker.gather_agreed_in_site()
            note_restored(optimizer)
    except BaseException:
        files.free()
        raise
    files.complete = verdict["steps"]
    files.remove_unfinished()
    if plan is not None:
        # As in a run that never stopped: without the bytes that ranks send to resume.
        optimizer.stats.load_state_dict(counts)
        lost = [*verdict["notes"], *plan.losses(optimizer)]
        if lost and (worker.members.is_first or plan.source(worker.place[0]) != worker.place[0]):
            log_warning(
                "damaged-file", "%s: %s. Continuing from step %d", files, ". ".join(lost), plan.step
            )
    return Started(files, plan, global_rank(worker) in verdict["holders"])


def _offered(run: RunState, files: RankFiles, checked: dict[str, str] | None) -> Info:
    """Returns this rank's report of the snapshot files in its folder, for `choose_snapshot`.

    Args:
        run: this rank's run.
        files: this rank's snapshot files.
        checked: by name, the job of each file that some rank has found intact. None in the first
            attempt, which leaves out other ranks' files if this rank has some of its own.
    """
    worker, seen = run.optimizer.worker, files.look()
    own = [file for file in seen if file == files.file(file.step)]
    looked = own if own and checked is None else seen
    # Workers that send at their own times share no count of rounds.
    by_steps = not worker.members.fixed or run.optimizer.exchange.sync_mode == "scheduled"
    offers, broken = [], []
    for file in looked:
        # Another job may be removing it; then the claim of the folder fails.
        with suppress(FileNotFoundError):
            if (head := _head(files, file, (checked or {}).get(file.name))) is None:
                broken.append(file.name)
                continue
            round = file.step if by_steps else head.get("finished", head["round"])
            names = head.get("run", ""), head.get("job", "")
            place = file.N, file.rank, file.shards, file.shard
            offer = Offer(0, file.step, round, *place, *names, head["format"] not in OF_LAST_ROUND)
            offers.append([offer[1:], head.get("frozen")])
    frozen = {found[1]: name for name in files.folder.names() if (found := FROZEN.fullmatch(name))}
    held = {} if frozen else run.frozen()
    return {
        "job": os.urandom(16).hex(),
        "dead": files.dead(),
        "offers": offers,
        "broken": broken,
        "unread": max((file.step for file in set(seen) - set(looked)), default=-1),
        "frozen": frozen,
        "loaded": digest_of(held) if held else None,
        "sizes": {
            name: _size(files, name) for name in (*(f.name for f in looked), *frozen.values())
        },
    }


def _size(files: RankFiles, name: str) -> int:
    with suppress(FileNotFoundError), files.folder.store.reading(name) as (_, size):
        return size
    return 0


def _head(files: RankFiles, file: File, job: str | None) -> dict[str, Any] | None:
    """Returns a file's header, or None if it is damaged; `job` wrote an intact file so named."""
    # In a shared folder every rank would otherwise read all files of all ranks.
    with suppress(SnapshotError), files.folder.open(file.name, check=False) as content:
        if job is not None and content is not None:
            head = head_of(content, file, str(files))
            if head.get("job", "") == job:
                return head
    with files.folder.open(file.name) as content:
        return None if content is None else head_of(content, file, str(files))


def file_of_offer(offer: Offer) -> File:
    """Returns the file that holds an offered state."""
    return File(offer.step, offer.N, offer.rank, offer.shards, offer.shard)


def choose_snapshot(infos: list[Info], shards: int) -> Info:
    """Returns the plan by which all ranks start, an "error", or "checked" to read all files.

    Args:
        infos: each rank's report of its folder, in the order of global ranks.
        shards: the number of ranks of each worker.
    """
    N = len(infos) // shards
    frozen = {Offer(r, *o): digest for r, info in enumerate(infos) for o, digest in info["offers"]}
    offers, sets = list(frozen), saved_sets(frozen)
    if (two := of_different_runs(offers)) is not None:
        one, other = (f"rank {o.holder} sees {file_of_offer(o).name}" for o in two)
        return {"config": True, "error": (
            f"{one}, and {other}, but these are snapshots of different runs. Nothing was deleted: "
            "move the files of the run that you do not want out of the folders"
        )}  # fmt: skip
    best = newest(sets, N, shards) if sets else None
    unread = max(info["unread"] for info in infos)
    own = best and best.is_complete and (best.first.N, best.first.shards) == (N, shards)
    own = own and best and all(o.holder == o.rank * shards + o.shard for o in best.offers)
    if unread >= 0 and not (own and best and unread <= best.first.step):
        return {"checked": {file_of_offer(offer).name: offer.job for offer in offers}}
    broken = sorted({name for info in infos for name in info["broken"]})
    notes = [f"cut short or altered: {', '.join(broken[:4])}"] if broken else []
    job = infos[0]["job"]
    verdict: Info = {
        "names": {"run": next((offer.run for offer in offers if offer.run), job), "job": job},
        "dead": [info["dead"] for info in infos if info["dead"]],
        "plan": None, "send": [], "steps": [], "holders": [],
    }  # fmt: skip
    if best is None:
        if offers:
            notes.append(f"no site of {offers[0].shards} ranks has the files of all its ranks")
        return verdict if not notes else {"config": False, "error": (
            f"there are snapshots, and none can be read: {'. '.join(notes)}. Nothing was deleted: "
            "bring the missing files into a rank's folder, or start a new run in another"
        )}  # fmt: skip
    first = best.first
    if newer := sorted({offer.step for offer in offers if offer.step > first.step}):
        notes.append(f"steps {newer} are not on every rank")
    plan = Regrouping(first.step, first.N, first.shards, best.workers, best.is_exact, N, shards)
    holders: dict[str, list[int]] = {}
    for offer in best.offers:
        holders.setdefault(file_of_offer(offer).name, []).append(offer.holder)
    digests = {file_of_offer(offer): frozen[offer] for offer in best.offers}
    stored = {digest: name for info in infos for digest, name in info["frozen"].items()}
    for digest, name in stored.items():
        holders[name] = [r for r, info in enumerate(infos) if info["frozen"].get(digest) == name]

    def needs(number: int) -> list[str]:
        (rank, shard), info = divmod(number, shards), infos[number]
        wanted = {digests[file] for file in plan.files(plan.source(rank), shard)} & stored.keys()
        lacking = sorted(wanted - {*info["frozen"], info["loaded"]})
        return [*(file.name for file in plan.needs(rank, shard)), *map(stored.__getitem__, lacking)]

    send = deliveries([needs(number) for number in range(len(infos))], holders)
    return verdict | {
        "plan": asdict(plan),
        "send": [(name, infos[holder]["sizes"][name], holder, to) for name, holder, to in send],
        "steps": sorted({s.first.step for s in sets if s.first.step <= first.step}),
        "holders": sorted({offer.holder for offer in best.offers}),
        "notes": notes,
    }


def _load(
    run: RunState, files: RankFiles, plan: Regrouping | None, verdict: Info
) -> CommCoroutine[dict[str, Any]]:
    """Claims the folder and restores the run; returns its byte counts as they were saved."""
    worker, folder = run.optimizer.worker, files.folder
    troubles: list[Exception] = []
    received = {}

    def load() -> dict[str, Any]:
        files.claim(run.names["job"], set(verdict["dead"]))
        if troubles:
            raise SnapshotError(
                f"{files}: a file could not pass from one rank to another: {troubles[0]}. Nothing "
                "was deleted: free some space if a disk is full, and start the run again"
            ) from troubles[0]
        if plan is not None:
            run.restore(read_state(run, files, plan))
        return worker.stats.state_dict()

    with ExitStack() as stack:
        for name, size, holder, to in verdict["send"]:
            if not takes_part(worker, holder, to):
                continue
            read: ReadAt = _fails
            file: IO[bytes] = stack.enter_context(open(os.devnull, "r+b"))
            try:
                if holder == global_rank(worker):
                    read, _ = stack.enter_context(folder.store.reading(name))
                else:
                    file = stack.enter_context(folder.temporary())
            except OSError as error:
                troubles.append(error)
            if global_rank(worker) in to:
                LOG.info("%s: receiving %s from rank %d", files, name, holder)
                received[name] = file
            trouble = yield from deliver(worker, size, holder, to, read, file)
            troubles += [trouble] if trouble else []
        folder.received = received
        stack.callback(received.clear)
        return (yield from all_or_raise(run.optimizer, load))


def _fails(low: int, high: int) -> bytes:
    raise OSError("the file is not open")


def _settle(optimizer: LocalSGD, plan: Regrouping) -> CommCoroutine[None]:
    """Restores consistency after ranks have loaded states that did not belong together."""
    worker = optimizer.worker
    if not (plan.keeps_workers or optimizer.exchange.replicates):
        mean = yield from mean_of(worker, worker.anchor)
        worker.store(replace(worker.state, anchor=mean))
    if plan.drops_local_steps(optimizer):
        worker.write_anchor()
        worker.shared.write(worker.shared.agreed)
        yield from worker.broadcast_in_site()
    if not plan.exact:
        # The ranks of a site have written their files at different steps.
        yield from broadcast_inner_in_site(worker)


def meet(
    optimizer: LocalSGD, act: Callable[[], Info], judge: Callable[[list[Info]], Info]
) -> CommCoroutine[Info]:
    """Returns `judge`'s decision on all ranks' results of `act`; if one fails, all ranks raise."""
    problem = None
    try:
        info = act()
    except Exception as error:
        problem, text = error, f"{error}"[:2000] or type(error).__name__
        info = {"problem": text, "config": isinstance(error, ValueError)}

    def judged(infos: list[Info]) -> Info:
        found = first_problem(infos)
        return judge(infos) if found["problem"] is None else found

    verdict = yield from decide_together(optimizer.worker, info, judged, 0, long=True)
    if "problem" not in verdict:
        return verdict
    if isinstance(problem, ThinwireError):
        raise problem
    raise (ConfigError if verdict["config"] else SnapshotError)(verdict["problem"]) from problem


def all_or_raise[T](optimizer: LocalSGD, act: Callable[[], T]) -> CommCoroutine[T]:
    """Returns the result of `act`; if it fails on any rank, all ranks raise an error."""
    done: list[T] = []

    def kept() -> Info:
        done.append(act())
        return {}

    yield from meet(optimizer, kept, lambda _: {})
    return done[0]
