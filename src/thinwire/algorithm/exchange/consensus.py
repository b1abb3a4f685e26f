"""How ranks agree: each sends its information to rank 0, and all receive the same answer.

Before the first round, the ranks compare versions, settings and tensors (`agree`); each rank's
description of these is its *hello*. Later they make small decisions (`decide`), average a number
(`agreed_mean`), or check that replicas are still bit-identical (`compare`). A *judge* is the
function that computes rank 0's decision from all ranks' messages.
"""

from __future__ import annotations

import json
import math
import struct
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from itertools import pairwise, zip_longest
from typing import Any, NamedTuple

import torch
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire import kernels, version
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.failure import ABORT_BODY, decode_abort, encode_abort
from thinwire.algorithm.exchange.traffic import Sized, Traffic, TrafficContext, receive
from thinwire.algorithm.serialization.frame import (
    HEADER,
    WATCH_PART,
    Address,
    Kind,
    seal,
    unseal,
)
from thinwire.base import host, piecewise
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.base.text import one_line
from thinwire.errors import ConfigError, DivergedError, FrameError, NonFiniteError
from thinwire.kernels import conventions
from thinwire.transport.ranks.base import (
    CommCoroutine,
    CommStep,
    Recv,
    Send,
    sendrecv,
)

Info = dict[str, Any]
"""A JSON message that a worker sends to rank 0, or receives from it."""
ROOT = 0
SHORT = 1 << 12
"""The maximum size in bytes of a frame that `decide` sends between rounds."""
HELLO_BOUND = 1 << 26
"""The maximum size in bytes of a hello, which lists every tensor; enough for about half a
million."""

DIGEST = 16
"""The number of hexadecimal digits in each hash."""
Held = dict[str, tuple[Tensor, Spans]]
"""Vectors that must be equal on all ranks, by name, each with the spans of its tensors."""
Refused = NonFiniteError | FrameError


def hello(
    settings: dict[str, Any],
    tensors: list[list[str]],
    start: Tensor,
    still: list[list[str]] | None = None,
) -> dict[str, Any]:
    """Returns a worker's hello: the description of its run that the worker sends before round 0.

    Args:
        settings: the worker's settings, as JSON.
        tensors: name, shape, dtype and part of each tensor, in order.
        start: (d,) float32, the worker's parameters.
        still: name, shape, dtype, part and checksum of each tensor that no local step changes.
    """
    number = version.COMPATIBILITY
    return {
        **({"still": still} if still else {}),
        # Stored runs have this text in their fingerprint, so it keeps the spelling of 0.1.0.
        "thinwire": "0.1.0 (frames 4)" if number == 2 else f"compatibility {number}",
        "release": version.__version__,
        "settings": settings,
        "tensors": tensors,
        "start": _hashed(start),
    }


def sender_version(hello: Info) -> str:
    """Returns the version of thinwire that wrote a hello, as one short line."""
    return one_line(str(hello.get("release") or hello.get("thinwire")).partition(" ")[0], 80)


def other_version(mine: Info, theirs: Info) -> str | None:
    """Returns an error text if two hellos differ in their release or `COMPATIBILITY`, else None."""
    own_version, their_version = sender_version(mine), sender_version(theirs)
    is_same_release = version.release_of(own_version) == version.release_of(their_version)
    if is_same_release and mine.get("thinwire") == theirs.get("thinwire"):
        return None
    return (
        f"the version of thinwire: {their_version} against {own_version}; install one version "
        "everywhere"
    )


def agree(
    local_hello: dict[str, Any], rank: int, N: int
) -> CommCoroutine[tuple[int, bool, list[int]]]:
    """Compares all hellos at rank 0.

    Returns the run's fingerprint, whether all ranks start from the same parameters, and the indices
    of the hellos' `still` tensors that differ between ranks.

    Args:
        local_hello: this worker's `hello`, or {"problem": text} if the hello could not be built.
        rank: this worker's rank.
        N: the number of workers.

    Raises:
        ConfigError: the hellos differ, or report a problem. Every rank raises the same error, which
            names both sides of a difference.

    Cost: 2 steps; each worker sends one hello and receives one decision.
    """
    decision = yield from decide(local_hello, _judge_hellos, Address(0, 0, rank), N, HELLO_BOUND)
    if not _is_valid_decision(decision, len(local_hello.get("still", []))):
        raise FrameError(
            f"frame from rank {ROOT}, before round 0: cannot read whether all ranks have the same "
            "settings"
        )
    if decision["error"] is not None:
        raise ConfigError(decision["error"])
    return decision["run"], decision["equal"], decision.get("apart", [])


def decide(
    local_info: Info,
    judge: Callable[[list[Info]], Info],
    address: Address,
    N: int,
    max_bytes: int = SHORT,
) -> CommCoroutine[Info]:
    """Gathers every rank's `local_info` on rank 0, and returns rank 0's decision on every rank.

    Args:
        local_info: what this worker sends, as JSON.
        judge: called on rank 0 with each rank's message, in rank order; returns the decision. An
            unreadable message is replaced by {"problem": text}.
        address: this worker's address.
        N: the number of workers.
        max_bytes: the maximum size of a frame in bytes.

    Raises:
        FrameError: rank 0's answer is unreadable, or a `strict` judge got an unreadable message.

    Cost: 2 steps; each worker sends one short frame and receives one.
    """
    info, root = _sealed(Kind.HELLO, local_info, address), replace(address, rank=ROOT)
    if address.rank == ROOT:
        peers = range(1, N)
        frames = yield from sendrecv((), tuple(Recv(peer, max_bytes) for peer in peers))
        # Rank 0 also parses its own message, since JSON turns tuples into lists.
        infos = [_read(f, replace(address, rank=r)) for r, f in enumerate([info, *frames])]
        answer = _sealed(Kind.VERDICT, judge(infos), root)
        yield from sendrecv(tuple(Send(peer, answer, max_bytes) for peer in peers))
    else:
        yield from sendrecv((Send(ROOT, info, max_bytes),))
        (answer,) = yield from sendrecv(recvs=(Recv(ROOT, max_bytes),))
    _, body = unseal(answer, root, Kind.VERDICT)
    try:
        decision = json.loads(bytes(body))
    except (ValueError, RecursionError):
        decision = None
    if not isinstance(decision, dict):
        where = f"round {address.round}" if address.part else "before round 0"
        raise FrameError(
            f"frame from rank {ROOT}, {where}: cannot read the result of comparing the ranks"
        )
    return checked_decision(decision)


def strict(judge: Callable[[list[Info]], Info]) -> Callable[[list[Info]], Info]:
    """Wraps a judge so that all ranks raise a FrameError if some rank's info arrives damaged."""

    def judged(infos: list[Info]) -> Info:
        problem = first_problem(infos)["problem"]
        return judge(infos) if problem is None else {"unreadable": problem}

    return judged


def checked_decision(decision: Info) -> Info:
    """Returns the decision, or raises a FrameError if a `strict` judge could not reach one."""
    if "unreadable" in decision:
        raise FrameError(f"the ranks cannot be compared: {decision['unreadable']}")
    return decision


def judge(hellos: list[dict[str, Any]]) -> dict[str, Any]:
    """Compares the hellos of all ranks, given in rank order, and returns the decision.

    Example:
        >>> judge([{"settings": {"H": 4}}, {"settings": {"H": 8}}])["error"]
        'rank 1 differs from rank 0 in H: 8 against 4; all ranks must be given the same'
    """
    problems = _problems(hellos)
    differences = [difference(hellos[ROOT], h, r) for r, h in enumerate(hellos)]
    error = "; ".join(problems) or next((d for d in differences if d), None)
    agreed = {k: v for k, v in hellos[ROOT].items() if k not in ("start", "still", "release")}
    sums = zip(*([t[-1] for t in h.get("still", [])] for h in hellos), strict=False)
    differing = [number for number, checksums in enumerate(sums) if len(set(checksums)) > 1]
    return {
        **({"apart": differing} if differing else {}),
        "error": error,
        "run": crc32(json.dumps(agreed, sort_keys=True).encode()),
        "equal": len({h.get("start") for h in hellos}) == 1,
    }


def _problems(hellos: list[dict[str, Any]]) -> list[str]:
    """Returns each problem once, with the ranks that have it."""
    ranks_by_problem: dict[str, list[int]] = {}
    for rank, info in enumerate(hellos):
        if "problem" in info:
            ranks_by_problem.setdefault(info["problem"], []).append(rank)
    return [
        f"rank {ranks[0]}: {text}" if len(ranks) == 1 else f"ranks {ranks}: {text}"
        for text, ranks in ranks_by_problem.items()
    ]


def difference(root: dict[str, Any], other: dict[str, Any], rank: int) -> str | None:
    """Describes the first difference between two hellos, with both values, or returns None."""
    head = f"rank {rank} differs from rank {ROOT} in "
    tail = "; all ranks must be given the same"
    if (versions := other_version(root, other)) is not None:
        return head + versions
    root_run, other_run = (
        {
            "settings": side.get("settings", {}),
            "tensors": [*side.get("tensors", []), *(t[:-1] for t in side.get("still", []))],
        }
        for side in (root, other)
    )
    found = mismatch(root_run, other_run)
    if found is not None:
        return f"{head}{found.name}: {found.theirs} against {found.mine}{tail}"
    if (root_count := root.get("statistics", 0)) != (other_count := other.get("statistics", 0)):
        return (
            f"{head}the running statistics that rounds share: {other_count} entries against "
            f"{root_count}; all ranks need the same normalization layers, and the same buffers="
        )
    # Runs that were stored by earlier releases have no record of quantized weights.
    root_sums, other_sums = root.get("quantized"), other.get("quantized")
    if (
        not (isinstance(root_sums, dict) and isinstance(other_sums, dict))
        or root_sums == other_sums
    ):
        return None
    name = next(
        name for name in (*root_sums, *other_sums) if root_sums.get(name) != other_sums.get(name)
    )
    return f"{head}the frozen, quantized tensor {name!r}; load the same base on all workers"


class Mismatch(NamedTuple):
    """The first difference between two descriptions of a run.

    Args:
        kind: "settings" or "tensors".
        name: the name of the setting, or "tensor" followed by the tensor's index.
        mine: the value in the first description, formatted for display.
        theirs: the value in the second description, formatted for display.
    """

    kind: str
    name: str
    mine: str
    theirs: str


def mismatch(mine: dict[str, Any], theirs: dict[str, Any], strict: bool = False) -> Mismatch | None:
    """Returns the first difference between two runs, or None.

    Ranks, hubs, snapshots and checkpoints all use this comparison.

    Args:
        mine: the first run's "settings" by name, and its "tensors" in order, each with name, shape,
            dtype and part.
        theirs: the second run's description, in the same form.
        strict: whether a missing setting counts as different from a setting that is None.

    Example:
        >>> mismatch({"settings": {"H": 4}}, {"settings": {"H": 8}})
        Mismatch(kind='settings', name='H', mine='4', theirs='8')
    """
    my_settings, their_settings = mine.get("settings", {}), theirs.get("settings", {})
    for name in sorted({*my_settings, *their_settings}):
        unknown = strict and not (name in my_settings and name in their_settings)
        if unknown or my_settings.get(name) != their_settings.get(name):
            absent = "unknown" if strict else "None"
            sides = (
                show(side[name]) if name in side else absent
                for side in (my_settings, their_settings)
            )
            return Mismatch("settings", name, *sides)
    tensors = zip_longest(mine.get("tensors", []), theirs.get("tensors", []))
    for number, (a, b) in enumerate(tensors):
        if a != b:
            return Mismatch("tensors", f"tensor {number}", show_tensor(a), show_tensor(b))
    return None


def without_memory(settings: Any) -> Any:
    """Returns settings without a hub's `memory`, which may differ from one start to the next."""
    if isinstance(settings, dict):
        return {k: without_memory(v) for k, v in settings.items() if k != "memory"}
    return settings


def show(setting: Any) -> str:
    """Formats a setting for display."""
    if isinstance(setting, dict) and len(setting) == 1:
        ((name, chosen),) = setting.items()
        if isinstance(chosen, dict):
            return f"{name}({', '.join(f'{k}={show(v)}' for k, v in chosen.items())})"
    return repr(setting)


def show_tensor(tensor: list[Any] | None) -> str:
    """Formats a tensor's description, such as its name and shape, for display."""
    return "none" if tensor is None else " ".join(str(part) for part in tensor)


def _sealed(kind: Kind, info: Info, at: Address) -> Bytes:
    return seal(kind, at, json.dumps(info).encode())


def _read(frame: Bytes, at: Address) -> Info:
    try:
        _, body = unseal(frame, at, Kind.HELLO)
        info = json.loads(bytes(body))
    except FrameError as error:
        return {"problem": str(error)}
    except (ValueError, RecursionError):
        return {"problem": "its hello is not valid JSON"}
    return info if isinstance(info, dict) else {"problem": "its hello is not a JSON object"}


def _judge_hellos(hellos: list[Info]) -> Info:
    return judge([_checked_hello(info) for info in hellos])


def _checked_hello(info: Info) -> Info:
    if isinstance(info.get("problem"), str):
        return {"problem": info["problem"]}
    shapes = {"thinwire": str, "settings": dict, "tensors": list, "start": str}
    if not (
        all(isinstance(info.get(name), kind) for name, kind in shapes.items())
        and all(_is_tensor_entry(t) for t in info["tensors"])
        and isinstance(info.get("still", []), list)
        and all(_is_tensor_entry(t) and isinstance(t[-1], str) for t in info.get("still", []))
    ):
        return {"problem": "its hello lacks version, settings, tensors or start"}
    return info


def _is_tensor_entry(info: Any) -> bool:
    return isinstance(info, list) and len(info) > 0 and isinstance(info[0], str)


def _is_valid_decision(decision: Info, frozen_count: int) -> bool:
    return isinstance(decision.get("error"), str) or (
        decision.get("error", "") is None
        and type(decision.get("run")) is int
        and 0 <= decision["run"] < 1 << 32
        and type(decision.get("equal")) is bool
        and isinstance(decision.get("apart", []), list)
        and all(type(n) is int and 0 <= n < frozen_count for n in decision.get("apart", []))
    )


def agreed_mean(local_value: float | Refused, ctx: RoundContext) -> CommCoroutine[float]:
    """Returns the mean of a number over all workers, ignoring NaNs, bit-identical on every worker.

    Cost: 2 steps, 34 bytes each way between every worker and rank 0.

    Args:
        local_value: this worker's number, or the error that prevented the worker from computing it.
        ctx: the context of this round.

    Raises:
        NonFiniteError, FrameError: a worker passed an error or sent a broken frame. Raised on all
            workers.
    """
    max_bytes = HEADER + ABORT_BODY
    if ctx.rank != ROOT:
        yield from sendrecv((Send(ROOT, _frame(local_value, ctx), max_bytes),))
        (frame,) = yield from sendrecv(recvs=(Recv(ROOT, max_bytes),))
        answer = _number(frame, ROOT, ctx)
    else:
        peers = range(1, ctx.N)
        frames = yield from sendrecv(recvs=tuple(Recv(rank, max_bytes) for rank in peers))
        values = [
            local_value,
            *(_number(f, rank, ctx) for f, rank in zip(frames, peers, strict=True)),
        ]
        errors = [c for c in values if not isinstance(c, float)]
        numbers = [c for c in values if isinstance(c, float) and not math.isnan(c)]
        mean = sum(numbers) / len(numbers) if numbers else math.nan
        answer = errors[0] if errors else mean
        frame = _frame(answer, ctx)
        yield from sendrecv(tuple(Send(rank, frame, max_bytes) for rank in peers))
    if not isinstance(answer, float):
        raise answer
    return answer


def mean_traffic(at: TrafficContext) -> Traffic:
    """Returns the traffic of `agreed_mean`."""
    n = len(number := Sized(HEADER + 8))
    if at.rank != ROOT:
        yield from sendrecv((Send(ROOT, number, n),))
        yield from receive(CommStep(recvs=(Recv(ROOT, n),)), at)
        return
    peers = [rank for rank in range(at.N) if rank != ROOT]
    yield from receive(CommStep(recvs=tuple(Recv(rank, n) for rank in peers)), at)
    yield from sendrecv(tuple(Send(rank, number, n) for rank in peers))


def _frame(value: float | Refused, ctx: RoundContext) -> Bytes:
    if isinstance(value, float):
        return ctx.seal(Kind.NUMBER, struct.pack("<d", value))
    return ctx.seal(Kind.REFUSAL, encode_abort(value))


def _number(frame: Bytes, rank: int, ctx: RoundContext) -> float | Refused:
    try:
        kind, body = unseal(frame, ctx.address(rank), Kind.NUMBER, Kind.REFUSAL)
        reader = ctx.reader(body, rank)
        if kind is Kind.REFUSAL:
            return decode_abort(reader, ctx.round)
        (number,) = struct.unpack("<d", reader.take(8, "number"))
        reader.end()
        return float(number)
    except FrameError as error:
        return error


def compare(vectors: Held, ctx: RoundContext) -> CommCoroutine[None]:
    """Raises an error on every rank if vectors of the same name differ between ranks.

    Cost: 2 steps; each worker sends 16 bytes per tensor, and receives about a hundred bytes.

    Args:
        vectors: this worker's vectors.
        ctx: this worker's context after `ctx.round` rounds.

    Raises:
        DivergedError: the vectors differ. The error names the ranks that differ from the majority,
            and the first tensor that differs.
        FrameError: a rank's hashes were damaged in transit.
    """
    local_digests = {name: digests(tensor, spans) for name, (tensor, spans) in vectors.items()}
    address = ctx.address(ctx.rank, WATCH_PART)
    decision = yield from decide(
        {"held": local_digests}, strict(first_difference), address, ctx.N, HELLO_BOUND
    )
    if decision["ranks"]:
        spans = vectors[decision["name"]][1] if decision["name"] in vectors else ctx.spans
        raise DivergedError(decision["ranks"], _describe_difference(decision, spans), ctx.round)


def first_problem(infos: list[Info]) -> Info:
    """Returns the problem of the lowest rank that has one."""
    for rank, info in enumerate(infos):
        if "problem" in info:
            config = bool(info.get("config"))
            return {"problem": f"rank {rank}: {info['problem']}", "config": config}
    return {"problem": None}


def digest(tensor: Tensor) -> str:
    """Returns the hash of a tensor's bytes, of any dtype."""
    return _hashed(tensor)[:DIGEST]


def _hashed(tensor: Tensor) -> str:
    hashed = sha256()
    for piece in piecewise.bytes_of(tensor):
        hashed.update(piece)
    return hashed.hexdigest()


def digests(tensor: Tensor, spans: Spans) -> str:
    """Returns the concatenated hashes of the tensors in a flat vector.

    Args:
        tensor: (d,) of any dtype, laid out like the spans. A vector of any other length gets a
            single hash.
        spans: the tensors' names and sizes.
    """
    starts = spans.starts if len(tensor) == spans.d else host.ints([0, len(tensor)])
    if tensor.dtype == torch.float32:
        # Hashed on the tensor's own device.
        checksums = kernels.active(tensor.device).checksums
        if len(tensor) <= conventions.ENTRIES:
            sums = checksums(tensor, starts).tolist()
        else:
            parts = (tensor[a:b] for a, b in pairwise(starts.tolist()))
            sums = [int(checksums(part, host.ints([0, len(part)]))) for part in parts]
        return "".join(f"{value % (1 << 64):0{DIGEST}x}" for value in sums)
    return "".join(map(digest, torch.split(tensor, starts.diff().tolist())))


def first_difference(infos: list[Info]) -> Info:
    """Returns the ranks that differ from the majority, and the first vector and piece that differ.

    Args:
        infos: each rank's digests by the name of their vector, in rank order.

    Example:
        >>> first_difference([{"held": {"x": d * 16}} for d in "aba"])
        {'ranks': [1], 'name': 'x', 'piece': 0, 'pieces': 1}
        >>> first_difference([{"held": {"x": "a" * 16}}, {"held": {"y": "b" * 16}}])
        {'ranks': []}
    """
    by_rank: list[dict[str, str]] = [
        info["held"] if isinstance(info.get("held"), dict) else {} for info in infos
    ]
    for name in dict.fromkeys(name for rank_digests in by_rank for name in rank_digests):
        digests = {
            rank: str(rank_digests[name])
            for rank, rank_digests in enumerate(by_rank)
            if name in rank_digests
        }
        (commonest, count), *minority = Counter(digests.values()).most_common()
        if minority:
            has_majority = 2 * count > len(digests)
            ranks = [
                rank for rank, digest in digests.items() if digest != commonest or not has_majority
            ]
            different = next(digest for digest in digests.values() if digest != commonest)
            pieces = range(0, max(len(commonest), len(different)), DIGEST)
            offset = next(
                n for n in pieces if commonest[n : n + DIGEST] != different[n : n + DIGEST]
            )
            piece = offset // DIGEST
            return {"ranks": ranks, "name": name, "piece": piece, "pieces": len(pieces)}
    return {"ranks": []}


def _describe_difference(decision: Info, spans: Spans) -> str:
    name, names = decision["name"], spans.names
    if decision["pieces"] != len(names) or len(names) == 0:
        return f"the {name}"
    return f"tensor {names[decision['piece']]!r} of the {name}"
