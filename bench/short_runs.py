"""What short runs learn, by how much their first rounds send.

python -m bench.short_runs      # a few minutes on one core
"""

from __future__ import annotations

import argparse
from dataclasses import replace

import torch

import thinwire as tw
from bench import stored
from bench.stored_tables import record
from bench.suite.run import Run, tasks, train

N, H, ROUNDS = 4, 8, (4, 30)
COMPRESSORS = (
    tw.TopK(density=0.05, thinning=0.5) >> tw.TwoLevel(),
    tw.TopK(density=0.05, thinning=1.0) >> tw.TwoLevel(),
    tw.TopK(density=0.05) >> tw.TwoLevel(),
    tw.TopK(density=0.01) >> tw.TwoLevel(),
)


def cells(run: Run, **changed: object) -> list[str]:
    """Returns the loss and the saving after each number of rounds."""
    gpt, found = tasks()["gpt-adamw"], []
    for rounds in ROUNDS:
        scores = train(replace(gpt, steps=rounds * H), run, seed=0, **changed)
        found += [f"{scores['loss']:.2f}", f"{scores.get('fewer_bytes', 1):.0f}x"]
    return found


def main() -> None:
    argparse.ArgumentParser(description=__doc__.splitlines()[0]).parse_args()
    torch.set_num_threads(1)
    stored.origin()
    default = Run("isoloco", N, H)
    lines = [
        ["DDP", *cells(Run("ddp", 1, 1))],
        ["`isoloco`", *cells(default)],
        *([f"`isoloco` with `{C}`", *cells(default, compressor=C)] for C in COMPRESSORS),
        ["`qsparse_local_sgd`", *cells(Run("qsparse_local_sgd", N, H))],
    ]
    head = ["method", *(c for n in ROUNDS for c in (f"loss after {n} rounds", "fewer bytes"))]
    record("suite", "short", "python -m bench.short_runs", stored.table(head, lines).splitlines())


if __name__ == "__main__":
    main()
