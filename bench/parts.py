"""The parts of `python -m bench.repeat`: which commands measure which page, and for how long."""

from __future__ import annotations

import re
import sys
from typing import NamedTuple

from bench import stored

DATA = {
    "mnist": "the four IDX files of MNIST",
    "cifar10": "train/ and test/, as recipes/cifar10/train.py describes them",
    "text": "the datasets that bench/suite/fine_tuning_jobs.py names",
}
"""What each folder under `--data` holds."""
QUIET = "a quiet host"
LAB = "root, a quiet host"


class Part(NamedTuple):
    """Some figures of a page.

    Args:
        page: its name in bench/results.
        minutes: roughly, on two cores.
        needs: what it takes beside its data.
        commands: what follows `python -m`. `{mnist}` stands for that folder of `DATA`.
        job: that of its rows, if several parts run one module.
        python: the interpreter that runs it.
    """

    page: str
    minutes: int
    needs: str
    commands: list[str]
    job: str | None = None
    python: str = sys.executable

    def rows(self) -> list[stored.Row]:
        """Returns the stored rows that its modules have measured."""
        modules = modules_in(" ".join(self.commands))
        rows = [row for row in stored.rows_of(self.page) if modules_in(row["command"]) & modules]
        return rows if self.job is None else stored.find(rows, job=self.job)

    def outdated(self) -> int:
        """Returns how many of its rows come from an earlier version of the default method."""
        return sum(map(stored.is_outdated, self.rows()))

    def folders(self) -> set[str]:
        """Returns the keys of `DATA` that it reads."""
        return set(re.findall(r"\{(\w+)\}", " ".join(self.commands)))


def modules_in(command: str) -> set[str]:
    return set(re.findall(r"\bbench\.[\w.]+", command))


def _headline(job: str, minutes: int, options: str = "") -> Part:
    # A host's speed varies, so the baselines are timed again, too.
    return Part("headline", minutes, LAB, [f"bench.headline.run {job} --again {options}"], job)


IMAGES = "--mnist {mnist} --cifar {cifar10}"
PARTS = {
    "scoreboard": Part(
        "scoreboard", 55, LAB, ["bench.scoreboard --data {text}/banking77 --gpu-data {text}/.."]
    ),
    "drift": Part("drift", 1, "", ["bench.drift"]),
    "lora": _headline("lora", 15),
    "banking": _headline("banking", 15, "--data {text}/banking77"),
    "unequal": _headline("unequal", 5, "--data {text}/banking77"),
    "to-scale": Part("headline", 5, "", ["bench.headline.to_scale"]),
    "overhead": Part("overhead", 15, QUIET, ["bench.overhead launches small full"]),
    "slow-link": Part("budgets", 10, LAB, ["bench.netlab.slow_link"]),
    "links": Part(
        "lines",
        30,
        LAB,
        [
            "bench.netlab.long_line",
            "bench.netlab.plan_lines",
            "bench.netlab.machines",
            "bench.port",
        ],
    ),
    "fine-tunings": Part(
        "fine_tunings",
        240,
        "prodigyopt, lion-pytorch",
        ["bench.suite.fine_tunings --text {text} --cifar {cifar10} --special-cases --seeds 0 1 2"],
    ),
    "suite": Part("suite", 25, "", ["bench.suite.run"]),
    "jobs": Part(
        "jobs",
        65,
        "",
        [
            f"bench.suite.other_jobs {IMAGES} --seeds 0 1 2",
            f"bench.suite.other_jobs {IMAGES} --ablate",
            "bench.suite.bolder_rule --mnist {mnist} --seeds 0 1 2",
        ],
    ),
    "budgets": Part("budgets", 10, "", ["bench.suite.budgets"]),
    "optimizers": Part(
        "optimizers",
        20,
        "timm, prodigyopt, schedulefree, opt_einsum",
        [
            "torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2 "
            "-m bench.optimizers"
        ],
    ),
    "warm-up": Part("suite", 3, "", ["bench.short_runs"]),
    "gossip": Part("papers", 2, "", ["bench.gossip_floor"]),
    "peers": Part(
        "peers", 25, f"{LAB}, torchft", ["bench.peers.run losses", "bench.peers.run times"]
    ),
    "gradient-codec": Part("gradients", 1, QUIET, ["bench.gradients.coding"]),
    "gradient-hook": Part("gradients", 7, LAB, ["bench.gradients.link"]),
    "gradient-memory": Part("gradients", 3, "a GPU or its mock", ["bench.gradients.device_memory"]),
    "gradient-quality": Part(
        "gradients",
        90,
        "",
        ["bench.gradients.quality --text {text} --cifar {cifar10} --seeds 0 1 2 --workers 2 8"],
    ),
    "harm": Part(
        "harm",
        240,
        "",
        [f"bench.gradients.harm {IMAGES} --text {{text}} --seeds 0 1 2 --workers 2 8"],
    ),
    "mnist": Part("papers", 2, "", ["bench.papers.mnist --data {mnist}"]),
    "cifar10": Part("papers", 120, "", ["bench.papers.cifar10 --data {cifar10}"]),
    "scaling": Part("papers", 10, "", ["bench.papers.scaling --data {mnist}"]),
    "bandwidth": Part("papers", 7, LAB, ["bench.papers.bandwidth --data {mnist}"]),
    "hosts": Part("hosts", 8, f"{LAB}, sshd", ["bench.papers.hosts {cifar10}"]),
    "faults": Part(
        "faults",
        60,
        QUIET,
        [
            "bench.chaos",
            "bench.rented --stories 12",
            "bench.rented --waits",
            "bench.hub_chaos",
            "bench.hub_fuzz --messages 20000",
            "bench.bucket_weeks --stories 2 --first 1 --rounds 288",
            "bench.bounds --data {mnist}",
        ],
    ),
    "memory": Part("real_size", 20, f"{QUIET}, 12 GB", ["bench.real_size", "bench.saving"]),
    "gpu-model": Part(
        "gpu_model", 5, "", ["bench.gpu_model", "bench.without_triton", "bench.launches"]
    ),
    "gpu-host": Part(
        "gpu_model",
        5,
        "the environment of `make cuda`, 16 GB",
        ["tests.integration.cuda.mock python -m bench.machine_memory"],
        python=".venv-cuda/bin/python",
    ),
    "kernels": Part("kernels", 2, QUIET, ["bench.kernels"]),
    "orthogonalization": Part("kernels", 1, QUIET, ["bench.orthogonalization"]),
    "bands": Part("suite", 8, "", ["bench.orthogonalization --bands"]),
}
