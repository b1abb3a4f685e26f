"""Softmax regression on MNIST in the first paper's convex setting, with any preset.

d = 7850, one flat scope, iid shards, mini-batches of b, l2 term 1/n, step size c a / (a + t).
It runs in one process in lock-step or, under `torchrun`, as one worker of the process group.
"""

from __future__ import annotations

import gzip
import math
import struct
import time
import zlib
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from thinwire.algorithm.baselines import DPSGD, Choco, DeepSqueeze, Marsit
from thinwire.algorithm.compress import QSGD, Compressor, Identity, Sign, TopK, TwoLevel
from thinwire.algorithm.compress.base import Quantizer
from thinwire.algorithm.exchange import (
    Asynchronous,
    Exchange,
    Feedback,
    Gather,
    Gossip,
    NoFeedback,
    Ring,
    Server,
)
from thinwire.algorithm.outer import Evened, Nesterov, Outer
from thinwire.algorithm.stats import DOWN, UP
from thinwire.base.schedules import HSchedule, RandomGaps
from thinwire.cli.research.train.snapshots import LockstepSnapshots, RecentErrors, Run, SameSettings
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.simulate import LockStep
from thinwire.local_steps.worker.membership import Seat
from thinwire.runs.measure import consensus_distance

FILES = {
    "train_images": "train-images-idx3-ubyte",
    "train_labels": "train-labels-idx1-ubyte",
    "test_images": "t10k-images-idx3-ubyte",
    "test_labels": "t10k-labels-idx1-ubyte",
}
WHERE = (
    "the four IDX files of the MNIST database (train-images-idx3-ubyte, train-labels-idx1-ubyte, "
    "t10k-images-idx3-ubyte, t10k-labels-idx1-ubyte), each plain or with .gz; its authors publish "
    "them at yann.lecun.com/exdb/mnist, and torchvision.datasets.MNIST(root, download=True) "
    "leaves them in root/MNIST/raw"
)


@dataclass(frozen=True, eq=False)
class Digits:
    """Images in [0, 1] and their labels.

    Args:
        train_x: (n, 784) float32.
        train_y: (n,) int64.
        test_x: (m, 784) float32.
        test_y: (m,) int64.
    """

    train_x: Tensor
    train_y: Tensor
    test_x: Tensor
    test_y: Tensor


def load_mnist(folder: Path) -> Digits:
    """Returns MNIST from a folder of its IDX files.

    Raises:
        ConfigError: a file is missing or broken; the error names it, and what was expected.
    """
    read = {part: read_idx(_find(folder, name)) for part, name in FILES.items()}
    for split in ("train", "test"):
        images, labels = read[f"{split}_images"], read[f"{split}_labels"]
        if images.dim() != 3 or labels.dim() != 1 or len(images) != len(labels):
            raise ConfigError(
                f"{folder}: the {split} images have shape {tuple(images.shape)}, the labels "
                f"{tuple(labels.shape)}; expected (n, rows, columns) and (n,)"
            )
        if images.shape[1:] != (28, 28):
            raise ConfigError(
                f"{folder}: the {split} images are {tuple(images.shape[1:])}; MNIST's are (28, 28)"
            )
        if len(labels) == 0 or int(labels.max()) > 9:
            raise ConfigError(f"{folder}: the {split} labels must be digits 0 to 9, at least one")
    return Digits(
        train_x=read["train_images"].flatten(1).float() / 255,
        train_y=read["train_labels"].long(),
        test_x=read["test_images"].flatten(1).float() / 255,
        test_y=read["test_labels"].long(),
    )


def read_idx(path: Path) -> Tensor:
    """Returns the array of unsigned bytes in an IDX file.

    Raises:
        ConfigError: the file is not such an IDX file, or is cut short.
    """
    try:
        raw = path.read_bytes()
        data = gzip.decompress(raw) if raw[:2] == b"\x1f\x8b" else raw
    except (OSError, EOFError, zlib.error) as error:
        raise ConfigError(f"{path}: cannot be read: {error}; expected {WHERE}") from None
    if len(data) < 4 or data[:3] != b"\x00\x00\x08":
        raise ConfigError(
            f"{path}: is not an IDX file of unsigned bytes (it starts with {data[:4].hex()}); "
            f"expected {WHERE}"
        )
    n_axes = data[3]
    head = 4 + 4 * n_axes
    if len(data) < head:
        raise ConfigError(f"{path}: is cut short after {len(data)} bytes; expected {WHERE}")
    shape = struct.unpack(f">{n_axes}I", data[4:head])
    if len(data) - head != math.prod(shape):
        raise ConfigError(
            f"{path}: its header announces {shape}, which is {math.prod(shape)} bytes, but it has "
            f"{len(data) - head}; it is cut short or altered; expected {WHERE}"
        )
    if not math.prod(shape):
        return torch.zeros(shape, dtype=torch.uint8)
    return torch.frombuffer(bytearray(data), dtype=torch.uint8, offset=head).view(shape)


def _find(folder: Path, name: str) -> Path:
    for candidate in (folder / name, folder / f"{name}.gz"):
        if candidate.is_file():
            return candidate
    raise ConfigError(f"{folder / name}[.gz]: no such file; expected there {WHERE}")


D, K = 7850, 40


VALUES: dict[str, Quantizer | None] = {
    "sign": Sign(),
    "exact": None,
    "scaled": QSGD(bits=4, scale="beta"),
    "unscaled": QSGD(bits=4, scale="none"),
}
"""How `qsparse_local_sgd` and `qsparse_async` send a kept value; "scaled" is the paper's way."""


def _methods(
    k: int, feedback: bool, values: str = "sign"
) -> dict[str, tuple[Compressor, Exchange]]:
    """Returns each preset's compressor, over one flat scope, and its exchange."""
    error_feedback = Feedback() if feedback else NoFeedback(permit="biased")
    topk, sign = TopK(k=k, scope="global"), Sign(scope="global")
    quantizer = VALUES[values]
    qtopk = topk if quantizer is None else topk >> quantizer
    eight = QSGD(bits=8, norm="max", scale="none", scope="global", bucket=1024, coding="fixed")
    return {
        "qsparse_local_sgd": (qtopk, Server(error_feedback)),
        "qsparse_async": (qtopk, Asynchronous(error_feedback)),
        "topk_sgd": (topk, Server(error_feedback)),
        "ef_sign_sgd": (sign, Server(error_feedback)),
        "local_sgd": (Identity(), Server(NoFeedback())),
        "diloco": (Identity(), Ring()),
        "sparseloco": (topk >> TwoLevel(), Gather(Feedback(decay=0.95))),
        "isoloco": (topk >> TwoLevel(), Gather(Feedback())),
        "vanilla": (Identity(), Server(NoFeedback())),
        "qprsgd_ring": (eight, Ring()),
        "qprsgd_gossip": (eight, Gossip()),
        "choco_sgd": (topk, Choco()),
        "deep_squeeze": (replace(eight, scale="fit"), DeepSqueeze()),
        "d_psgd": (Identity(), DPSGD(mixing="before")),
        "squarm_sgd": (topk >> Sign(), Choco(trigger=1e-4)),
        "marsit": (Sign(), Marsit()),
    }


OUTERS: dict[str, Outer] = {"diloco": Nesterov(0.7, 0.9), "isoloco": Evened()}
"""The outer step of the presets that do not take the plain mean."""
WITHOUT_FEEDBACK = ("qsparse_local_sgd", "qsparse_async", "topk_sgd", "ef_sign_sgd")
"""Presets that can run with feedback off, for experiments."""
QUANTIZES = ("qsparse_local_sgd", "qsparse_async")
"""Presets that can send kept values in several ways."""
KEEPS_K = (
    "qsparse_local_sgd",
    "qsparse_async",
    "topk_sgd",
    "sparseloco",
    "isoloco",
    "choco_sgd",
    "squarm_sgd",
)
"""Presets that keep only k entries."""
ONE_STEP = ("vanilla", "topk_sgd", "ef_sign_sgd", "choco_sgd", "deep_squeeze", "d_psgd", "marsit")
"""Presets that take one local step a round by default."""


@dataclass(frozen=True)
class Setting:
    """One run.

    Args:
        preset: a name of `thinwire.PRESETS`.
        H: local steps per round; if the preset is asynchronous, the longest of the random gaps.
        k: kept entries, if the preset sparsifies.
        step_size: c in the step size c a / (a + t).
        step_decay: a in the step size; the paper takes about d H / k.
        values: how the two presets that sparsify and quantize send a kept value; see `VALUES`.
        feedback: whether to keep a residual.
        target_error: the run stops when the mean of three evaluations in a row is at most this.
        workers: N.
        batch: b, the mini-batch size of each worker.
        max_steps: the run stops after this many steps in any case.
        evaluate_every: steps between two evaluations; None for 8, or for H if the workers share a
            model only every H steps.
        seed: the seed of shards, batches and operators.
    """

    preset: str = "qsparse_local_sgd"
    H: int = 8
    k: int = K
    step_size: float = 0.3
    step_decay: float = 8 * D / K
    values: str = "sign"
    feedback: bool = True
    target_error: float = 0.10
    workers: int = 15
    batch: int = 8
    max_steps: int = 2500
    evaluate_every: int | None = None
    seed: int = 0

    def __post_init__(self) -> None:
        known = _methods(1, True)
        if self.preset not in known:
            raise ConfigError(f"no preset {self.preset!r}; choose {', '.join(known)}")
        if self.preset == "vanilla" and self.H != 1:
            raise ConfigError("vanilla takes one local step a round; local_sgd takes H")
        if not self.feedback and self.preset not in WITHOUT_FEEDBACK:
            raise ConfigError(
                f"{self.preset} cannot run without feedback; {', '.join(WITHOUT_FEEDBACK)} can"
            )
        if self.values not in VALUES:
            raise ConfigError(f"no values {self.values!r}; choose {', '.join(VALUES)}")
        if self.values != "sign" and self.preset not in QUANTIZES:
            raise ConfigError(
                f"{self.preset} can send its values in only one way; {' and '.join(QUANTIZES)} "
                "can send them in several"
            )
        if self.k != K and self.preset not in KEEPS_K:
            raise ConfigError(
                f"--k works only with the presets {', '.join(KEEPS_K)}, and not with {self.preset}"
            )
        for name in ("H", "k", "workers", "batch", "max_steps"):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} is {getattr(self, name)}; it must be at least 1")
        for name in ("step_size", "step_decay"):
            if not 0 < getattr(self, name) < float("inf"):
                raise ConfigError(f"{name} is {getattr(self, name)}; it must be above 0")
        if not 0 <= self.target_error <= 1:
            raise ConfigError(f"target error is {self.target_error}; it must lie in [0, 1]")

    @property
    def gaps(self) -> HSchedule:
        """The local steps of each worker's rounds."""
        return RandomGaps(self.H) if self.preset == "qsparse_async" else self.H

    @property
    def method(self) -> tuple[Compressor, Exchange]:
        """The compressor and the exchange of this run."""
        return _methods(self.k, self.feedback, self.values)[self.preset]


def usual_H(preset: str) -> int:
    """Returns the local steps that a preset takes by default."""
    return 1 if preset in ONE_STEP else 8


LINK = 10e6
"""Bits per second of the link for `link_seconds`: an ordinary uplink to the internet."""


@dataclass(frozen=True)
class Progress:
    """The state of a run after an evaluation; costs are the uplinks of all workers together.

    `bits` are counted as in the paper, in fixed width; None if it does not count them.
    `link_seconds` is how long the master's link would be busy at LINK, or any worker's if there is
    no master. `consensus` is how far the workers' models are apart; None if it was not measured.
    """

    step: int
    epoch: float
    round: int
    uplink: int
    bits: int | None
    seconds: float
    link_seconds: float
    test_error: float
    loss: float
    consensus: float | None = None


class Worker:
    """One worker's model, data and optimizer."""

    def __init__(
        self, setting: Setting, data: Digits, rank: int, group: Seat | dist.ProcessGroup | None
    ) -> None:
        self.setting, self.data = setting, data
        N, n = setting.workers, len(data.train_y)
        shuffled = torch.randperm(n, generator=torch.Generator().manual_seed(setting.seed))
        self.shard = shuffled[rank * n // N : (rank + 1) * n // N]
        if not len(self.shard):
            raise ConfigError(f"{N} workers cannot share {n} images; use fewer workers")
        self.draws = torch.Generator().manual_seed(1_000_003 * (setting.seed + 1) + rank)
        self.model = nn.Linear(data.train_x.shape[1], 10)
        nn.init.zeros_(self.model.weight)
        nn.init.zeros_(self.model.bias)
        inner = torch.optim.SGD(self.model.parameters(), lr=setting.step_size, weight_decay=1 / n)
        compressor, exchange = setting.method
        self.optimizer = LocalSGD(
            self.model,
            inner,
            H=setting.gaps,
            compressor=compressor,
            exchange=exchange,
            outer=OUTERS.get(setting.preset),
            group=group,
            seed=setting.seed,
        )
        a = setting.step_decay
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda t: a / (a + t))

    def parts(self, recent: RecentErrors, same: SameSettings) -> dict[str, Any]:
        """Returns this worker's state for a snapshot, besides its model and its rounds."""
        stats = self.optimizer.stats
        return {
            "setting": same, "recent": recent, "stats": stats,
            "schedule": self.schedule, "draws": self.draws,
        }  # fmt: skip

    def backward(self) -> None:
        """Computes the gradient of one mini-batch."""
        pick = torch.randint(len(self.shard), (self.setting.batch,), generator=self.draws)
        batch = self.shard[pick]
        self.optimizer.zero_grad()
        logits = self.model(self.data.train_x[batch])
        nn.functional.cross_entropy(logits, self.data.train_y[batch]).backward()  # type: ignore[no-untyped-call]

    def test(self, anchor: Tensor) -> tuple[float, float]:
        """Returns the error rate on the test images with these parameters, and the loss."""
        w = anchor[: 10 * self.data.test_x.shape[1]].view(10, -1)
        logits = self.data.test_x @ w.t() + anchor[w.numel() :]
        wrong = (logits.argmax(1) != self.data.test_y).double().mean()
        return float(wrong), float(nn.functional.cross_entropy(logits, self.data.test_y))


def train(
    setting: Setting,
    data: Digits,
    on_progress: Callable[[Progress], None] = lambda progress: None,
    snapshots: str | Path | None = None,
    every: int = 50,
    meet: Callable[[LocalSGD, int], object] = lambda optimizer, step: None,
    norms: bool = False,
) -> dict[str, Any]:
    """Trains until the target or the last step, and returns the result with its cost.

    Costs are the uplinks of all workers together.

    Args:
        setting: the run.
        data: MNIST, or other data of the same shapes.
        on_progress: called after each evaluation.
        snapshots: a folder to keep snapshots in, and to continue from.
        every: rounds between two snapshots.
        meet: called before the first step, with the first worker's optimizer and the steps done.
        norms: whether to measure consensus, if all workers are in this process.

    Raises:
        ConfigError: the settings cannot run.
    """
    began, recent, stopped = time.perf_counter(), RecentErrors(), False
    workers, step, run = _cluster(setting, data)
    first = workers[0]
    shared = 1 if setting.preset == "qsparse_async" else setting.H
    evaluate = setting.evaluate_every or max(8, shared)
    with ExitStack() as stack:
        kept = None
        if snapshots is not None:
            same = SameSettings(
                asdict(setting), free=("max_steps", "target_error", "evaluate_every")
            )
            each = [(w.model, w.optimizer, w.parts(recent, same)) for w in workers]
            kept = stack.enter_context(LockstepSnapshots(snapshots, every, each, run))
        done = 0 if kept is None else kept.step
        meet(first.optimizer, done)
        while done < setting.max_steps and recent.mean > setting.target_error and not stopped:
            done += 1
            for worker in workers:
                worker.backward()
            step()
            for worker in workers:
                worker.schedule.step()
            if done % evaluate == 0 and done % shared == 0:
                error, loss = first.test(_anchor(workers))
                recent.add(error)
                seen = done * setting.batch * setting.workers / len(data.train_y)
                cost = _uplink(workers), _fixed_width(workers), time.perf_counter() - began
                busy = _busy(first.optimizer)
                models = [worker.optimizer.anchor for worker in workers]
                apart = consensus_distance(models) if norms and len(models) > 1 else None
                on_progress(
                    Progress(done, seen, first.optimizer.round, *cost, busy, error, loss, apart)
                )
            stopped = kept is not None and kept.after_step()
    return {
        "preset": setting.preset,
        "H": setting.H,
        "k": setting.k,
        "step_size": setting.step_size,
        "step_decay": setting.step_decay,
        "feedback": setting.feedback,
        "workers": setting.workers,
        "seed": setting.seed,
        "target_error": setting.target_error,
        "reached": recent.mean <= setting.target_error,
        "stopped": stopped,
        "steps": done,
        "rounds": first.optimizer.round,
        "framed_bytes": _uplink(workers),
        "sent_bytes": _total([sum(w.optimizer.stats.sent.values()) for w in workers]),
        "fixed_width_bits": _fixed_width(workers),
        "test_error": recent.mean,
        "seconds": round(time.perf_counter() - began, 3),
    }


def _cluster(setting: Setting, data: Digits) -> tuple[list[Worker], Callable[[], object], Run]:
    if dist.is_available() and dist.is_initialized():
        worker = Worker(setting, data, dist.get_rank(), None)
        drive = worker.optimizer.runner.run_coroutine
        return [worker], worker.optimizer.step, lambda coroutines: [drive(c) for c in coroutines]
    N = setting.workers
    workers = [Worker(setting, data, rank, Seat(rank, N)) for rank in range(N)]
    cluster = LockStep([worker.optimizer for worker in workers])
    # A scheduler must see its optimizer step, but in lock-step the cluster steps all of them.
    return workers, cluster.step, cluster.run


def _uplink(workers: list[Worker]) -> int:
    return _total([worker.optimizer.stats.uplink for worker in workers])


def _fixed_width(workers: list[Worker]) -> int | None:
    """Returns the paper's bits of all messages to the master; None if there is no master."""
    first = workers[0]
    compressor, exchange = first.setting.method
    rounds = _total([worker.optimizer.round for worker in workers])
    if not isinstance(exchange, (Server, Asynchronous)):
        return None
    return rounds * compressor.fixed_width_bits(first.optimizer.worker.spans)


def _busy(optimizer: LocalSGD) -> float:
    """Returns for how long the first worker's link sends and receives, one after the other."""
    stats = optimizer.stats
    moved = sum(side[kind] for side in (stats.sent, stats.received) for kind in UP + DOWN)
    return 8 * moved / LINK


def _total(own: list[int]) -> int:
    total = torch.tensor([sum(own)], dtype=torch.int64)
    if dist.is_available() and dist.is_initialized():
        dist.all_reduce(total)
    return int(total)


def _anchor(workers: list[Worker]) -> Tensor:
    """Returns the parameters to test: the workers' common ones or, if they differ, their mean."""
    first = workers[0].optimizer
    if first.exchange.replicates or first.exchange.hands_anchor:
        return first.agreed  # Rank 0 is the master.
    total = torch.stack([worker.optimizer.anchor for worker in workers]).sum(0)
    if dist.is_available() and dist.is_initialized():
        dist.all_reduce(total)
    return total / first.worker.place[1]
