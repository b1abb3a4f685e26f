"""The settings with which a worker's rounds can run over a store."""

from __future__ import annotations

from thinwire.algorithm.exchange import Feedback, Gather
from thinwire.algorithm.exchange.partial_gather import over_a_bucket
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.worker import Worker


def check_settings(worker: Worker) -> None:
    """Raises a ConfigError unless this worker's rounds can run over a store."""
    settings = worker.settings
    exchange = over_a_bucket(settings.exchange)
    gathers = isinstance(exchange, Gather) and exchange == Gather(exchange.feedback, exchange.bound)
    has_residual = isinstance(getattr(exchange, "feedback", None), Feedback)
    if settings.is_typed("exchange") and not (gathers and has_residual):
        raise ConfigError(
            f"--preset {settings.preset} does not work over a bucket or a port, where a worker "
            "must keep an update that comes too late. Leave it out, or give qsparse_local_sgd"
        )
    if not gathers:
        raise ConfigError(
            f"{exchange!r} does not work over a bucket, where each worker posts one object a round "
            "that all others read; use the default, exchange=Auto(), also in place of a preset's"
        )
    if not has_residual:
        raise ConfigError(
            f"{exchange!r} over a bucket would lose what a worker learned if it comes too late for "
            "a round; use exchange=Auto(), whose error feedback sends it in the next one"
        )
    why = None
    if settings.buffers in ("average", "broadcast"):
        why = (
            f"buffers={settings.buffers!r}: of all buffers a bucket shares only running "
            "statistics, such as BatchNorm's; leave it out, or use buffers='local'"
        )
    elif settings.fragments > 1:
        why = f"fragments={settings.fragments}: a bucket moves the whole model; leave it out"
    elif settings.watch.nonfinite != "raise":
        why = (
            f"nonfinite={settings.watch.nonfinite!r}: over a bucket a worker with a NaN raises the "
            "error, and the others continue without it; use 'raise'"
        )
    elif settings.ledger is not None and worker.site.size > 1:
        why = "in a bucket only workers of one rank keep a ledger; leave it out"
    if why is not None:
        raise ConfigError(why)
