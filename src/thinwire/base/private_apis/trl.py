"""The modules of TRL that thinwire knows by name.

If one is renamed, its trainer collects figures from all ranks at every step. Results stay the same,
and `ThinwireCallback` warns of steps that communicate.
"""

ONLY_FOR_LOGS = tuple(f"trl.trainer.{name}_trainer" for name in ("sft", "dpo", "reward", "rloo"))
"""Modules in which `compute_loss` collects only figures for logs. Those of KTO and GRPO also
collect terms of their loss."""
