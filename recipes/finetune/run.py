"""A pretrained GPT-2 fine-tuned by DDP, by thinwire and without an exchange: a table, a picture.

    python recipes/finetune/run.py                # what is left of three seeds, then the table

Each run is `finetune.py` under torchrun, and a line in `--out`; stopped, the same command goes on.
As root on Linux each has a network of its own, so that nothing else is counted among its bytes.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from statistics import mean, stdev
from typing import Any

from finetune import METHOD, MODEL

import thinwire as tw
from thinwire.algorithm.exchange.traffic import Sizes
from thinwire.base.busiest import times_fewer
from thinwire.base.flat import Spans
from thinwire.cli.output import echo
from thinwire.local_steps.simulate.run import Method, run_sizes
from thinwire.local_steps.simulate.virtual_time import Compute
from thinwire.runs import ran_on

N, STEPS = 4, 48
"""Workers, local steps."""
TENSORS = Spans(("wte", "all others"), ((50_257, 768), (43_315_200,)))
LINK = tw.Link(100e6, 0.01)
ALIKE = "DDP without momentum"
RUNS = {
    "DDP": ("ddp", N),
    ALIKE: ("ddp-no-momentum", N),
    "thinwire": ("thinwire", N),
    "no exchange": ("ddp", 1),
}
"""Method and workers of each row; without an exchange one worker shows how all fare."""
Found = dict[str, list[dict[str, Any]]]


def found_in(file: Path) -> Found:
    """Returns the results of each row, one a seed."""
    lines = file.read_text(encoding="utf-8").splitlines() if file.is_file() else []
    # A line without the busiest link's bytes cannot enter the table: its run is repeated.
    results = [r for r in map(json.loads, lines) if "busiest_link" in r]
    return {
        name: [r for r in results if (r["method"], r["workers"]) == which]
        for name, which in RUNS.items()
    }


def train(name: str, seed: int, out: Path) -> None:
    """Runs one of them."""
    method, workers = RUNS[name]
    program = Path(__file__).with_name("finetune.py")
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    command = [*torchrun, "--nproc-per-node", str(workers), str(program)]
    command += ["--method", method, "--seed", str(seed), "--steps", str(STEPS), "--out", str(out)]
    if hasattr(os, "geteuid") and os.geteuid() == 0 and shutil.which("unshare"):
        command = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *command]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    subprocess.run(command, check=True, env=environment)


def seconds_on_the_line(name: str, step: float) -> float:
    """Returns what the planner expects of the run at 100 Mbit/s, each worker on its own machine."""
    if name == "no exchange":
        return STEPS * step
    given = METHOD if name == "thinwire" else {**tw.vanilla(), "exchange": tw.AllReduce()}
    method = Method(given["exchange"], Sizes(given["compressor"], TENSORS), given["H"])
    return run_sizes(method, [LINK] * N, STEPS // given["H"], Compute(step)).now


def busiest_link(runs: list[dict[str, Any]]) -> float:
    """Returns the bytes on the busiest link, the mean over seeds."""
    return mean(r["busiest_link"] for r in runs)


def table(found: Found) -> list[str]:
    """Returns the table, one row a method."""
    step = min(r["seconds"] for r in found["no exchange"]) / STEPS
    dense = busiest_link(found["DDP"])
    lines = [
        "| | perplexity | all links | busiest link | fewer bytes | seconds at 100 Mbit/s |",
        "|---|---|---|---|---|---|",
    ]
    for name, runs in found.items():
        seen, sent = [r["perplexity"] for r in runs], mean(r["bytes"] for r in runs)
        cells = "- | - | -"
        if link := busiest_link(runs):
            cells = f"{sent / 1e9:.3g} GB | {link / 1e9:.3g} GB | {times_fewer(link, dense):.0f}x"
        lines.append(
            f"| {name} | {mean(seen):.2f} +- {stdev(seen):.2f} | {cells} | "
            f"{seconds_on_the_line(name, step):.0f} |"
        )
    return lines


def draw(found: Found, file: Path) -> None:
    """Draws perplexity against bytes, a point a seed."""
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot as plt

    figure, axes = plt.subplots(figsize=(7, 3.6), layout="constrained")
    for name, marker in (("DDP", "o"), (ALIKE, "x"), ("thinwire", "D")):
        sent, seen = ([r[key] for r in found[name]] for key in ("busiest_link", "perplexity"))
        axes.scatter([n / 1e9 for n in sent], seen, marker=marker, s=45, label=name)
    axes.legend(loc="lower center")
    alone = [r["perplexity"] for r in found["no exchange"]]
    axes.axhspan(min(alone), max(alone), color="0.9")
    axes.text(0.5, mean(alone), "no exchange", transform=axes.get_yaxis_transform(), ha="center",
              va="center")  # fmt: skip
    axes.set(xscale="log", xlabel="GB on the busiest link", ylabel="perplexity")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(file, dpi=130)


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--seeds", type=int, default=3, help="runs of each")
    p.add_argument("--out", type=Path, default=Path("runs/finetune.jsonl"), help="one line a run")
    p.add_argument("--results", type=Path, help="the table; by default beside --out")
    c = p.parse_args()
    if c.seeds < 2:
        p.error("--seeds is below 2; a spread needs two at least")
    c.results = c.results or c.out.with_suffix(".md")
    c.out.parent.mkdir(parents=True, exist_ok=True)
    try:
        for seed in range(c.seeds):
            for name in RUNS:
                if all(r["seed"] != seed for r in found_in(c.out)[name]):
                    echo(f"{name}, seed {seed}")
                    train(name, seed, c.out)
    except KeyboardInterrupt:
        raise SystemExit("finetune: stopped; the same command does what is left") from None
    except subprocess.CalledProcessError as error:
        raise SystemExit(f"finetune: a run ended with {error.returncode}") from None
    found = found_in(c.out)
    draw(found, c.results.with_name("finetune.png"))
    text = [
        f"# {MODEL} on Python's documentation, by Hugging Face's Trainer",
        "",
        f"{datetime.now(UTC):%Y-%m-%d}, `python recipes/finetune/run.py`, seeds 0 to "
        f"{c.seeds - 1}, mean +- standard deviation. {ran_on()}.",
        "",
        f"{N} workers, {STEPS} steps of a window of 128 tokens each, AdamW.\n\n"
        "- **thinwire** is `finetune.py --method thinwire`, not the default preset. It uses H = "
        "8, its own compressors and the `Server` exchange, in which a master receives all updates "
        "and sends compressed replies.\n"
        "- **Bytes on all links** crossed the loopback interface during training.\n"
        "- **Busiest link** is the most bytes that one worker sent or received, start-up "
        "included. DDP counts as a ring all-reduce.\n"
        "- **Seconds** are the planner's estimate for workers on separate machines, each with one "
        "core like this machine's.",
        "",
        "DDP and the worker without an exchange use a learning rate of 2e-4. thinwire uses 3e-4 "
        "and no momentum (`adam_beta1=0`), chosen with seeds 0 and 1 on the same held-out text. "
        "The second row gives DDP these settings, too.",
        "",
        *table(found),
        "",
        "![Perplexity against bytes](finetune.png)",
        "",
    ]
    c.results.write_text("\n".join(text), encoding="utf-8")
    print("\n".join(text))


if __name__ == "__main__":
    main()
