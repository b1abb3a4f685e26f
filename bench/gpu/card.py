"""Describes the GPU on which figures are measured."""

from __future__ import annotations

import torch

from bench import stored
from thinwire.cli.dev import gpu
from thinwire.errors import ConfigError
from thinwire.runs import machine


def describe_machine(commit: str | None = None) -> stored.Row:
    """Returns `stored.origin` with the card, and the `cores` and `gibibytes` that tasks share."""
    if not torch.cuda.is_available():
        raise ConfigError(f"torch {torch.__version__} finds no GPU on this machine")
    card = gpu.about()
    own = machine()
    versions = f"Python {own['python']}, torch {card['torch']}, Triton {card['Triton']}"
    return stored.origin() | {
        "commit": commit or stored.origin()["commit"],
        "machine": f"one {card['card']}, {own['cpu']}, {own['cores']} cores, {versions}",
        "cores": own["cores"],
        "gibibytes": torch.cuda.get_device_properties(0).total_memory / 2**30,
    }
