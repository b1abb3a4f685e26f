"""The first paper's convex experiment: bits to a test error of 0.10 on MNIST.

    python -m bench.papers.mnist --data DIR      # two minutes of one core

recipes/mnist runs every operator and every H, also with tuned step sizes, and draws the figures.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch

from bench import stored
from bench.papers.settings import NAME
from thinwire.cli.research.train.mnist import Setting, load_mnist, train

SCHEMES = {
    "SGD": {"preset": "vanilla", "H": 1},
    "TopK-SGD": {"preset": "topk_sgd", "H": 1},
    "Qsparse": {"preset": "qsparse_local_sgd", "H": 8},
}
SEEDS = 5


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--data", type=Path, required=True, help="folder of MNIST's four IDX files")
    digits = load_mnist(p.parse_args().data)
    torch.set_num_threads(1)
    for scheme, given in SCHEMES.items():
        runs = [train(Setting(**given, seed=seed), digits) for seed in range(SEEDS)]
        if not all(run["reached"] for run in runs):
            raise SystemExit(f"{scheme} did not reach the target with every seed")
        found = {"bits": [run["fixed_width_bits"] for run in runs]}
        stored.store(NAME, "python -m bench.papers.mnist --data DIR", {"scheme": scheme}, found)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
