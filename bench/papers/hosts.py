"""Trains recipes/cifar10 on three machines with `thinwire run --hosts`, by each method and by DDP.

    python -m bench.papers.hosts DATA      # needs root and sshd; DATA has train/ and test/

The machines are network namespaces with a real sshd. Each one's link has 20 Mbit/s each way.
"""

from __future__ import annotations

import argparse
import re
import shutil
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from subprocess import Popen

from matplotlib.figure import Figure

from bench import ROOT, stored
from bench.netlab.ssh_lan import ADDRESSES, HOSTS, Lan
from bench.stored import Row
from thinwire.base.units import format_size

MEGABITS = 20
EPOCHS = 3
METHODS = {
    "DDP": "black",
    "qsparse_local_sgd": "#d55e00",
    "qsparse_async": "#e69f00",
    "qprsgd_ring": "#0072b2",
    "qprsgd_gossip": "#009e73",
}
"""The color of each method in the picture."""
EPOCH = re.compile(r"epoch \d+: (\S+) % right, loss (\S+), (\d+) s")


def _start(lan: Lan, method: str, script: Sequence[str]) -> list[Popen[str]]:
    """Starts a method, and returns its commands. The first one prints the scores."""
    if method != "DDP":
        hosts = ",".join(HOSTS)
        return [
            lan.start("thinwire", "run", "--hosts", hosts, "--preset", method, "python", *script)
        ]
    torchrun = ["torchrun", "--nnodes=3", f"--master-addr={ADDRESSES['desk']}"]
    return [
        lan.start(*torchrun, f"--node-rank={n}", *script, on=name, GLOO_SOCKET_IFNAME="eth0")
        for n, name in enumerate(ADDRESSES)
    ]


def measure(method: str, data: Path) -> Row:
    """Returns each epoch's accuracy, loss, seconds of training, and bytes that all have sent."""
    with tempfile.TemporaryDirectory() as folder, Lan(Path(folder)) as lan:
        lan.set_up()
        lan.limit(MEGABITS)
        shutil.copytree(ROOT / "recipes" / "cifar10", lan.project, dirs_exist_ok=True)
        script = ["train.py", "--data", str(data), "--batch", "126", "--epochs", str(EPOCHS)]
        start_time = time.monotonic()
        commands = _start(lan, method, script)
        curve = []
        for line in commands[0].stdout:
            print(line, end="", flush=True)
            if match := EPOCH.match(line):
                curve.append([*map(float, match.groups()), lan.bytes_sent()])
        for command in commands:
            output = command.communicate()[0]
            assert command.returncode == 0, output
        return {"curve": curve, "seconds": round(time.monotonic() - start_time)}


def _until(row: Row, accuracy: float) -> list[float]:
    return next(point for point in row["curve"] if point[0] >= accuracy)


def _common_accuracy(rows: Sequence[Row]) -> int:
    return int(min(max(point[0] for point in row["curve"]) for row in rows))


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and the table of the page."""
    accuracy = _common_accuracy(rows)
    lines = []
    for method in METHODS:
        (row,) = stored.find(rows, preset=method)
        _, _, seconds, sent = _until(row, accuracy)
        last = f"{row['curve'][-1][0]:.1f}%, {row['curve'][-1][1]:.3f}"
        name = method if method == "DDP" else f"`{method}`"
        lines.append([name, f"{seconds:.0f} s", format_size(sent), last, f"{row['seconds']} s"])
    head = ["Method", f"Training until {accuracy}%", "Bytes until then", "Last accuracy and loss"]
    return [
        "# The papers' methods on three machines",
        f"`recipes/cifar10` trains for {EPOCHS} epochs with batches of 126, by "
        "`thinwire run --hosts pc2,pc3 --preset NAME python train.py`, and by torchrun for DDP. "
        f"The machines are network namespaces that share two cores, with links of {MEGABITS} "
        "Mbit/s. Bytes are those that all three have sent, with their headers. Accuracy is known "
        "after each epoch, and the whole command includes its start and the loading of the images. "
        "Each row is one run.",
        stored.table([*head, "Whole command"], lines),
        "![Test accuracy over the seconds and over the bytes of each method](hosts.png)",
        stored.source(rows),
    ]


def draw(rows: Sequence[Row], file: Path) -> None:
    """Draws each method's accuracy over its time, and over its bytes."""
    figure = Figure(figsize=(9, 3.8), dpi=100, layout="constrained")
    over_time, over_bytes = figure.subplots(1, 2, sharey=True)
    for method, color in METHODS.items():
        (row,) = stored.find(rows, preset=method)
        accuracies, _, seconds, sent = zip(*row["curve"], strict=True)
        over_time.plot(seconds, accuracies, "o-", color=color, label=method)
        over_bytes.semilogx([size / 1e6 for size in sent], accuracies, "o-", color=color)
    over_time.set(xlabel="seconds of training", ylabel="test accuracy, %", xlim=0)
    over_bytes.set(xlabel="MB sent by all machines")
    for axes in (over_time, over_bytes):
        axes.axhline(_common_accuracy(rows), color="gray", linestyle=":", linewidth=1)
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper center", ncols=len(METHODS), frameon=False)
    figure.savefig(file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("data", type=Path)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    arguments = parser.parse_args()
    stored.origin()
    for method in arguments.methods:
        found = measure(method, arguments.data.resolve())
        stored.store("hosts", "python -m bench.papers.hosts DATA", {"preset": method}, found)


if __name__ == "__main__":
    main()
