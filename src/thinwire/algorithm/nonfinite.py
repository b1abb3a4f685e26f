"""Handles a round that failed because of a NaN or an infinity, identically on all ranks."""

from __future__ import annotations

from collections.abc import Callable

import torch

from thinwire.algorithm.exchange import Exchange, RoundContext
from thinwire.algorithm.exchange.consensus import Info, decide
from thinwire.algorithm.serialization.frame import WATCH_PART
from thinwire.base.warning import log_warning
from thinwire.base.watch import Watch
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.transport.ranks.base import CommCoroutine

IN_A_ROW = 10
"""The number of consecutive rounds that may fail before the error is raised under any policy."""


def apply_policy(
    error: NonFiniteError,
    watch: Watch,
    refused: int,
    can_exclude: bool,
    forget: Callable[[], int],
    ctx: RoundContext,
) -> CommCoroutine[tuple[int, ...]]:
    """Returns the ranks whose updates the repeated round leaves out, or () if it is skipped.

    Args:
        error: the error that every rank raised in this round.
        watch: the settings whose `nonfinite` field is the policy.
        refused: the number of consecutive failed rounds, including this one.
        can_exclude: whether this round can be repeated without some ranks.
        forget: resets the inner optimizer's non-finite state, and returns the number of affected
            tensors.
        ctx: the round's context.

    Raises:
        NonFiniteError: the policy is "raise", or more than 10 consecutive rounds have failed.
    """
    if watch.nonfinite == "raise" or refused > IN_A_ROW:
        raise error
    ranks = yield from find_nonfinite_ranks(error, ctx)
    reset_count = forget()
    excluded = ranks if can_exclude and watch.nonfinite == "drop" and len(ranks) < ctx.N else ()
    # Where several ranks hold a replica together, only the first one logs this.
    if ctx.key.shard == 0 and (ctx.rank == 0 or ctx.rank in ranks):
        log_warning(
            "non-finite",
            "rank %d: %s. The round is %s; the inner optimizer's state is reset for %d tensors",
            ctx.rank, str(error).partition(". ")[0],
            f"repeated without ranks {list(excluded)}" if excluded else "skipped", reset_count,
        )  # fmt: skip
    return excluded


def check_policy(watch: Watch, exchange: Exchange) -> None:
    """Raises a ConfigError if the ranks of this exchange cannot all apply the same policy."""
    policy = watch.nonfinite
    if policy != "raise" and not exchange.replicates:
        raise ConfigError(
            f"nonfinite={policy!r} needs an exchange in which all workers learn of a NaN in the "
            f"same round, such as the default, Auto(); with {exchange!r} use 'raise'"
        )
    if policy == "drop" and not exchange.sits_out:
        raise ConfigError(
            f"{exchange!r} cannot run a round without some workers; use nonfinite='skip' or "
            "'raise', or the default exchange, Auto()"
        )


def find_nonfinite_ranks(
    error: NonFiniteError, ctx: RoundContext
) -> CommCoroutine[tuple[int, ...]]:
    """Returns the ranks with non-finite values, the same on all ranks; () if only the sum is.

    Cost: 2 steps of less than a hundred bytes, and only after such a round.

    Args:
        error: the error that every rank raised in this round.
        ctx: the round's context.
    """
    info = {"ranks": sorted({rank for rank, _ in error.found if rank >= 0})}
    address = ctx.address(ctx.rank, WATCH_PART)
    decision = yield from decide(info, _union_of_ranks, address, ctx.N, 1 << 20)
    return tuple(decision["ranks"])


def _union_of_ranks(infos: list[Info]) -> Info:
    return {"ranks": sorted({rank for info in infos for rank in info.get("ranks", [])})}


def reset_nonfinite_state(inner: torch.optim.Optimizer) -> int:
    """Deletes the inner optimizer's state for each tensor whose state has a NaN or an infinity.

    Args:
        inner: the optimizer. After one step with a NaN, its momentum would make all later steps
            NaN.

    Returns:
        The number of tensors whose state was deleted.
    """
    broken = [
        p
        for p, state in inner.state.items()
        if not all(
            bool(v.isfinite().all())
            for v in state.values()
            if isinstance(v, torch.Tensor) and v.is_floating_point()
        )
    ]
    for p in broken:
        del inner.state[p]
    return len(broken)
