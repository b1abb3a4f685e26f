"""The names in TRL that thinwire knows.

If a module is renamed, its trainer gathers metrics from all ranks at every step. Results stay the
same, and `ThinwireCallback` warns of steps that communicate.
"""

from typing import Any

ONLY_FOR_LOGS = tuple(f"trl.trainer.{name}_trainer" for name in ("sft", "dpo", "reward", "rloo"))
"""The TRL modules whose `compute_loss` gathers only metrics for logging. The KTO and GRPO modules
also gather terms of their loss."""


def token_count(trainer: Any) -> int:
    """Returns the count that a trainer logs as `num_tokens`; 0 if it has none."""
    return int(getattr(trainer, "_total_train_tokens", 0))


def set_token_count(trainer: Any, tokens: int) -> None:
    """Replaces a `token_count` above 0, also in the metrics that wait to be logged."""
    trainer._total_train_tokens = tokens
    waiting_metrics(trainer)["num_tokens"] = [tokens]


def waiting_metrics(trainer: Any) -> dict[str, list[float]]:
    """Returns the values of each training metric since the last log, which will show their mean."""
    metrics: dict[str, list[float]] = getattr(trainer, "_metrics", {}).get("train", {})
    return metrics
