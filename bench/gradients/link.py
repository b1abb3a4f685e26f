"""The gradient hook beside plain DDP, torch's float16 hook, PowerSGD and top-k, at 100 Mbit/s.

    sudo python -m bench.gradients.link      # run nothing beside it

Stored runs are left out. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import os
import sys
from dataclasses import replace
from itertools import product
from pathlib import Path

import torch.distributed as dist

from bench import stored
from bench.gradients.gradients_page import FLOAT16_HOOK, GRADIENT_HOOK, MACHINES, NAME, RATE, TOP_K
from bench.netlab import jobs
from bench.netlab.lab import Lab
from bench.peers.contest import train
from bench.peers.contestants import Setting
from bench.peers.peers_page import SEEDS
from bench.peers.run import FIRST_RATES, POWER_SGD_RANK, QUIET, task_with
from thinwire.cli.signals import run_program

COMMAND = "python -m bench.gradients.link"
LR = FIRST_RATES["AdamW"]
SETTINGS = (
    *(Setting(GRADIENT_HOOK, LR, bits) for bits in (4, 3, 2, 1, 0.5, 0.25)),
    Setting(FLOAT16_HOOK, LR),
    *(Setting("PowerSGD", LR, rank) for rank in (POWER_SGD_RANK, 2, 1)),
    *(Setting(TOP_K, LR, density) for density in (0.15, 0.06, 0.025)),
    Setting("DDP", LR),
)


def be_a_rank(out: Path) -> None:
    dist.init_process_group("gloo")
    stored.origin()
    task = task_with("AdamW")
    # A process loads its kernels once, which is start-up, as imports are.
    train(replace(task, steps=4), SETTINGS[0], timed_from=1)
    for seed, setting in product(SEEDS, SETTINGS):
        key = {"kind": "link", "method": setting.method, "size": setting.size, "seed": seed}
        if not stored.find(stored.reusable(NAME, out), **key):
            found = train(task, setting, seed=seed)
            if dist.get_rank() == 0:
                stored.store(NAME, COMMAND, key, found, out)
    dist.barrier()
    dist.destroy_process_group()


def start_ranks() -> None:
    jobs.compile_kernels()
    with Lab(MACHINES, RATE) as lab:
        lab.job(["-m", __spec__.name, *sys.argv[1:]], QUIET, torchrun=False)
    print("`python -m bench.pages` writes the page, and its picture")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = parser.parse_args()
    if "RANK" in os.environ:
        be_a_rank(asked.out)
        return 0
    return run_program(NAME, start_ranks, "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
