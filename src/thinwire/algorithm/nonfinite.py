"""What all ranks do about a round that failed because of a NaN or an infinity."""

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
"""Rounds that may fail one after another before the error is raised all the same."""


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
        watch: its `nonfinite` is the policy.
        refused: how many rounds have failed in a row, this one included.
        can_exclude: whether this round can be repeated without some ranks.
        forget: resets the inner optimizer's state where it is not finite, and returns for how many
            tensors.
        ctx: the round's context.

    Raises:
        NonFiniteError: `watch` says so, or more than 10 rounds in a row have failed.
    """
    if watch.nonfinite == "raise" or refused > IN_A_ROW:
        raise error
    ranks = yield from find_nonfinite_ranks(error, ctx)
    anew = forget()
    excluded = ranks if can_exclude and watch.nonfinite == "drop" and len(ranks) < ctx.N else ()
    # Where several ranks hold a replica together, only the first one logs this.
    if ctx.key.shard == 0 and (ctx.rank == 0 or ctx.rank in ranks):
        log_warning(
            "non-finite",
            "rank %d: %s. The round is %s; the inner optimizer's state is reset for %d tensors",
            ctx.rank, str(error).partition(". ")[0],
            f"repeated without ranks {list(excluded)}" if excluded else "skipped", anew,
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
    """Returns the ranks with values that are not finite, equal on all; () if only the sum is.

    Cost: 2 steps of less than a hundred bytes, and only after such a round.

    Args:
        error: the error that every rank raised in this round.
        ctx: the round's context.
    """
    own = {"ranks": sorted({rank for rank, _ in error.found if rank >= 0})}
    at = ctx.address(ctx.rank, WATCH_PART)
    verdict = yield from decide(own, _all_named, at, ctx.N, 1 << 20)
    return tuple(verdict["ranks"])


def _all_named(infos: list[Info]) -> Info:
    return {"ranks": sorted({rank for info in infos for rank in info.get("ranks", [])})}


def reset_nonfinite_state(inner: torch.optim.Optimizer) -> int:
    """Deletes an inner optimizer's state of each tensor in which something is not finite.

    Args:
        inner: after one step with a NaN its momenta would make every later step NaN.

    Returns:
        The number of tensors.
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
