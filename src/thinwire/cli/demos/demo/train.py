"""The demo's methods, and the small training loop that each worker runs once for each of them."""

from __future__ import annotations

import gc
import hashlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from thinwire.algorithm.compress import QSGD, TopK
from thinwire.algorithm.exchange import Server
from thinwire.algorithm.presets import (
    PRESETS,
    Preset,
    isoloco,
    local_sgd,
    qsparse_local_sgd,
    topk_sgd,
)
from thinwire.algorithm.serialization.frame import HEADER, length
from thinwire.algorithm.stats import DOWN, UP
from thinwire.base import flat
from thinwire.base.busiest import ddp_link
from thinwire.base.link import Link
from thinwire.base.schedules import H_at
from thinwire.cli.local_group import Emit
from thinwire.errors import ConfigError
from thinwire.kernels import cpu
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.simulate import LockStep
from thinwire.local_steps.worker.membership import Seat
from thinwire.transport.ranks import Paced

LEARNING_RATES = (0.1, 0.2, 0.4, 0.8, 1.6)
"""The grid from which each method's learning rate was chosen, with 4 workers and seeds 0, 1, 2.

The criterion was the mean accuracy after 5, 15 and 30 epochs on a fifth of all images, held out
from the training set; the test images were not used. Judged by the last epoch alone, DDP would use
1.6 (97.5 % against 97.0 %) but start worse (73 % against 94 % after 5 epochs). The other methods
would keep their rates."""


@dataclass(frozen=True)
class Method:
    """A training method, shown as one row of the demo's table.

    Args:
        name: the method's name in the table.
        lr: the learning rate, from `LEARNING_RATES`.
        preset: the arguments of `LocalSGD`; None for torch's own DistributedDataParallel.
    """

    name: str
    lr: float
    preset: Preset | None

    @property
    def H(self) -> int:
        """Local steps per round."""
        return 1 if self.preset is None else H_at(self.preset["H"], 0)

    def as_dict(self, N: int) -> dict[str, Any]:
        """Returns the method's settings for N workers as plain data."""
        preset = self.preset
        return {
            "method": self.name,
            "lr": self.lr,
            "H": self.H,
            "compressor": None if preset is None else repr(preset["compressor"]),
            "exchange": "ring all-reduce" if preset is None else repr(preset["exchange"]),
            "notes": []
            if preset is None
            else preset["exchange"].notes_for(preset["compressor"], N),
        }


UNTUNED = 0.8
"""The learning rate of a preset that the user selects by name."""

METHODS = (
    Method("DDP", 0.8, None),
    Method("Local SGD, H=8", 0.8, local_sgd(H=8)),
    Method("TopK-SGD 1%", 1.6, topk_sgd(density=0.01)),
    Method("Qsparse, H=4", 0.8, qsparse_local_sgd(H=4)),
    Method(
        "Qsparse TopK>>QSGD, H=8",
        0.8,
        qsparse_local_sgd(H=8, compressor=TopK(density=0.01) >> QSGD(bits=4)),
    ),
    # Not tuned: like a script under `thinwire run`, this method keeps DDP's learning rate.
    Method("isoloco, H=8", 0.8, isoloco(H=8)),
)


def chosen(presets: Sequence[str]) -> tuple[Method, ...]:
    """Returns DDP and the given presets at learning rate `UNTUNED`; `METHODS` if none is given.

    Raises:
        ConfigError: there is no such preset.
    """
    unknown = [name for name in presets if name not in PRESETS]
    if unknown:
        raise ConfigError(f"no preset {unknown[0]!r}; choose from {', '.join(PRESETS)}")
    asked = tuple(Method(name, UNTUNED, PRESETS[name]()) for name in dict.fromkeys(presets))
    return (METHODS[0], *asked) if asked else METHODS


PIXELS, HIDDEN, CLASSES = 64, 512, 10
BATCH = 16
TEST_SHARE = 5
"""One in this many images is held out for the test set."""


class Digits:
    """A worker's share of the training images, and the test images.

    Args:
        file: the file from `save_digits`, with train and test images in [0, 1] and their labels.
        rank: this worker's rank. The worker holds every N-th training image.
        N: the number of workers.
        seed: the seed for shuffling the training images.
    """

    def __init__(self, file: str, rank: int, N: int, seed: int) -> None:
        with np.load(file) as arrays:
            train = (
                torch.from_numpy(arrays["train_images"]),
                torch.from_numpy(arrays["train_labels"]),
            )
            self.test = (
                torch.from_numpy(arrays["test_images"]),
                torch.from_numpy(arrays["test_labels"]),
            )
        each = len(train[0]) // N
        self.images, self.labels = (t[rank::N][:each] for t in train)
        self.rank, self.N, self.seed = rank, N, seed
        self.steps = max(1, each // BATCH)

    def epoch(self, number: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields the batches of one epoch, shuffled by seed, epoch and rank."""
        draw = torch.Generator().manual_seed((self.seed * 1009 + number) * 1009 + self.rank)
        order = torch.randperm(len(self.images), generator=draw)
        for step in range(self.steps):
            batch = order[step * BATCH : (step + 1) * BATCH]
            yield self.images[batch], self.labels[batch]


def network(seed: int) -> nn.Sequential:
    """Returns the model, 64-512-10: d = 38,410 parameters."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(PIXELS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, CLASSES))


def work(rank: int, N: int, args: dict[str, Any], emit: Emit) -> None:
    """Trains every method in turn; emits "plan" once, then "epoch" after each epoch."""
    if rank == 0:
        n_test = save_digits(args["data"], args["seed"])
        cpu.warm()  # Only rank 0 compiles on a cold cache; the other ranks load its kernels.
    dist.barrier()
    methods = chosen(args["presets"])
    _rehearse(methods)
    line = None if args["link"] is None else Paced(Link.parse(args["link"]), seed=args["seed"])
    if rank == 0:
        facts = {"epochs": args["epochs"], "test_images": n_test}
        emit("plan", methods=[{**method.as_dict(N), **facts} for method in methods])
    for method in methods:
        dist.barrier()  # Keeps waits for the previous method out of this method's time.
        train = _with_ddp if method.preset is None else _with_local_sgd
        train(method, Digits(args["data"], rank, N, args["seed"]), args["epochs"], emit, line)
        gc.collect()


def save_digits(file: str, seed: int) -> int:
    """Saves scikit-learn's digits, split by the seed, and returns the number of test images."""
    from sklearn.datasets import load_digits

    images, labels = load_digits(return_X_y=True)
    order = np.random.default_rng(seed).permutation(len(images))
    test, train = np.split(order, [len(images) // TEST_SHARE])
    scaled = (images / 16).astype(np.float32)
    np.savez(
        file,
        train_images=scaled[train],
        train_labels=labels[train],
        test_images=scaled[test],
        test_labels=labels[test],
    )
    return len(test)


def _rehearse(methods: Sequence[Method]) -> None:
    # Loading a kernel takes longer than many rounds, and must not count in any method's time.
    for method in methods:
        if method.preset is not None:
            model = network(0)
            inner = torch.optim.SGD(model.parameters(), lr=method.lr)
            alone = LockStep([LocalSGD(model, inner, group=Seat(0, 1), **method.preset)])
            alone.sync()


def _with_local_sgd(
    method: Method, digits: Digits, epochs: int, emit: Emit, line: Paced | None
) -> None:
    assert method.preset is not None
    model = network(digits.seed)
    inner = torch.optim.SGD(model.parameters(), lr=method.lr)
    optimizer = LocalSGD(model, inner, seed=digits.seed, group=line, **method.preset)
    setup = sum(optimizer.stats.sent.values())

    def finish() -> None:
        if epochs * digits.steps % method.H:
            optimizer.sync()

    def traffic() -> dict[str, int]:
        sent, received = optimizer.stats.sent, optimizer.stats.received
        incoming, outgoing = (sum(side[kind] for kind in UP + DOWN) for side in (received, sent))
        return {
            "rounds": optimizer.round,
            "up": sum(sent[kind] for kind in UP),
            "down": sum(sent[kind] for kind in DOWN),
            # A master receives and then replies, so the two directions add up. Between peers,
            # both directions are busy at once.
            "link": incoming + outgoing
            if isinstance(optimizer.exchange, Server)
            else max(incoming, outgoing),
            "setup": setup,
            "own_link": optimizer.stats.link,
        }

    _epochs(
        model, optimizer, lambda: optimizer.anchor, finish, traffic, method, digits, epochs, emit
    )


def _with_ddp(method: Method, digits: Digits, epochs: int, emit: Emit, line: Paced | None) -> None:
    model = network(digits.seed)
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=method.lr)
    handed, steps, d = [0], [0], sum(p.numel() for p in model.parameters())
    paced = None if line is None else line.over(HEADER, length)

    def counted(bucket: Any) -> torch.futures.Future[Tensor]:
        handed[0] += bucket.buffer().numel() * bucket.buffer().element_size()
        steps[0] += bucket.is_last()
        if paced is not None:
            done: torch.futures.Future[Tensor] = torch.futures.Future()
            done.set_result(paced.reduce(bucket.buffer()) / paced.size)
            return done
        return allreduce_hook(None, bucket)  # type: ignore[arg-type]

    # A lambda, because DDP refuses a hook whose annotations it does not know.
    ddp.register_comm_hook(None, lambda _, bucket: counted(bucket))

    def traffic() -> dict[str, int]:
        # A ring all-reduce sends (N - 1)/N of the vector to add it up, and as much again to
        # spread the sum. Both directions of a link are in use at once.
        half = handed[0] * (digits.N - 1) // digits.N
        counts = {"rounds": steps[0], "up": half, "down": half, "link": 2 * half, "setup": 0}
        return {**counts, "own_link": ddp_link(d, digits.N, handed[0] / (4 * d))}

    def anchor() -> Tensor:
        return flat.read(list(model.parameters()))

    _epochs(ddp, optimizer, anchor, lambda: None, traffic, method, digits, epochs, emit)
    # DDP over Gloo can deadlock at exit unless its hooks are gone before the group is.
    del ddp, optimizer
    gc.collect()


def _epochs(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    anchor: Callable[[], Tensor],
    finish: Callable[[], None],
    traffic: Callable[[], dict[str, int]],
    method: Method,
    digits: Digits,
    epochs: int,
    emit: Emit,
) -> None:
    judge = network(digits.seed)
    seconds = 0.0
    for epoch in range(1, epochs + 1):
        began = time.perf_counter()
        for images, labels in digits.epoch(epoch):
            optimizer.zero_grad()
            cross_entropy(model(images), labels).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        if epoch == epochs:
            finish()
        seconds += time.perf_counter() - began
        message = {"method": method.name, "epoch": epoch, "seconds": seconds, **traffic()}
        if digits.rank == 0:
            message["accuracy"] = accuracy(judge, anchor(), digits.test)
        if epoch == epochs:
            message["digest"] = hashlib.sha256(anchor().numpy().tobytes()).hexdigest()
        emit("epoch", **message)


def accuracy(judge: nn.Module, params: Tensor, test: tuple[Tensor, Tensor]) -> float:
    """Returns the fraction of test images that the given parameters classify correctly.

    Args:
        judge: the model into which the parameters are loaded.
        params: the flat parameters, (d,) float32.
        test: the test images and their labels.
    """
    flat.write(params, list(judge.parameters()))
    images, labels = test
    with torch.no_grad():
        return float((judge(images).argmax(1) == labels).double().mean())
