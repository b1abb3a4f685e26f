"""The modules of TRL that thinwire knows by name.

If one is renamed, its trainer gathers metrics from all ranks at every step. Results stay the same,
and `ThinwireCallback` warns of steps that communicate.
"""

ONLY_FOR_LOGS = tuple(f"trl.trainer.{name}_trainer" for name in ("sft", "dpo", "reward", "rloo"))
"""The TRL modules whose `compute_loss` gathers only metrics for logging. The KTO and GRPO modules
also gather terms of their loss."""
