"""GPT-2 fine-tuned on two hosts at 100 Mbit/s, by thinwire and by DDP: loss, time, memory, bytes.

    python recipes/two_hosts/run.py             # about 10 minutes; a table and a picture in runs/
    python recipes/two_hosts/run.py --whole     # DDP on the slow link to the end: 35 minutes more
    python recipes/two_hosts/run.py --search    # compares learning rates

Both hosts are network namespaces of this machine (bench/netlab/lab.py), so it needs root on Linux.
Each runs `train.py` with one thread.
"""

from __future__ import annotations

import argparse
import json
import shlex
import shutil
import sys
import tempfile
from dataclasses import dataclass, replace
from datetime import date
from importlib.util import find_spec
from pathlib import Path
from statistics import mean
from typing import Any
from urllib.parse import quote

from thinwire.base import units
from thinwire.base.files import check_writable, write_atomically
from thinwire.errors import ConfigError, ThinwireError
from thinwire.runs import ran_on
from thinwire_cli.signals import run_program

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE), *(str(HERE.parents[1] / "bench" / name) for name in ("", "netlab"))]

import jobs  # noqa: E402
import stored  # noqa: E402
import stored_tables  # noqa: E402
from lab import Lab  # noqa: E402
from two_hosts_picture import Curve, draw  # noqa: E402

MODEL, SMALL = "openai-community/gpt2", "distilbert/distilgpt2"
NAMES = {"thinwire": "thinwire", "ddp": "DDP"}
LEARNING_RATE = 2e-4
"""DDP's best by `--search`. thinwire keeps it, as it does in an unchanged script."""
SEARCHED = (1e-4, 2e-4, 4e-4)
H = 8
"""Steps of a round in train.py, and of a point in the picture."""
FEW = 3
"""Steps of a short run. The first allocates gradients and AdamW's state, so it is not typical."""
BEFORE, AFTER = "held-out loss before", "held-out loss after"
HOSTS_ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",  # The hosts reach only each other.
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    "TRANSFORMERS_VERBOSITY": "error",
    "TORCH_CPP_LOG_LEVEL": "ERROR",  # The hosts have no names, which c10d warns of.
}


@dataclass(frozen=True)
class Run:
    """What was measured of one run of train.py.

    Args:
        hosts: what measure.py recorded on each host.
        busiest: bytes of the busier direction of a host's interface, over the life of its process.
    """

    hosts: list[dict[str, Any]]
    busiest: int

    @property
    def seconds(self) -> float:
        """From the start of the process to its end, on the slower host."""
        return float(max(host["seconds"] for host in self.hosts))

    @property
    def memory(self) -> int:
        """The higher of the two processes' peaks, in bytes."""
        return int(max(host["memory"] for host in self.hosts))

    def value(self, line: str) -> float:
        """Returns the number that both hosts printed in that line.

        Raises:
            ThinwireError: they printed different ones.
        """
        first, second = (host["lines"][line]["value"] for host in self.hosts)
        if first != second:
            raise ThinwireError(
                f"{line} is {first} on host 0 and {second} on host 1: the hosts hold different "
                "models, or training diverged. Try a lower learning rate"
            )
        return float(first)

    def until(self, line: str) -> float:
        """Returns the seconds from the start of the process until both had printed that line."""
        return float(max(host["lines"][line]["seconds"] for host in self.hosts))


def train(method: str, rate: str | None, program: str = "train.py", **options: object) -> Run:
    """Runs a program on two new hosts, with these options; the link is unshaped without a rate."""
    print(f"{method}, {options['steps']} steps, link {rate or 'unshaped'}", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="two-hosts-") as folder:
        command = [str(HERE / "measure.py"), folder, str(HERE / program), f"--method={method}"]
        command += [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        with Lab(2, None if rate is None else units.rate(rate)) as lab:
            traffic = lab.job(command, HOSTS_ENVIRONMENT, torchrun=False)
        hosts = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(2)]
    return Run(hosts, max(*traffic.sent, *traffic.received))


def extrapolated(unshaped: Run, few: Run, steps: int) -> tuple[float, float]:
    """Returns the seconds of DDP's whole run on the shaped link, and those of one step.

    Args:
        unshaped: the whole run. It gives the seconds before and after training, which need no link.
        few: a run of `FEW` steps on the shaped link. It gives DDP's start and its steps.
        steps: of the whole run.
    """
    first = few.until("loss in step 1")
    step = (few.until(f"loss in step {FEW}") - first) / (FEW - 1)
    start = unshaped.until(BEFORE) + first - few.until(BEFORE)
    end = unshaped.seconds - unshaped.until(f"loss in step {steps}")
    return start + (steps - 1) * step + end, step


def curve(name: str, run: Run, steps: int) -> Curve:
    """Returns a point for every `H` steps: both hosts' mean loss in them, and the cost so far."""
    losses, sent, seconds = [], [], []
    for first in range(0, steps, H):
        lines = [f"loss in step {step + 1}" for step in range(first, min(first + H, steps))]
        losses.append(mean(host["lines"][line]["value"] for host in run.hosts for line in lines))
        sent.append(max(size for host in run.hosts for size, _ in host["lines"][lines[-1]]["link"]))
        seconds.append(run.until(lines[-1]))
    return Curve(name, losses, sent, seconds)


def compare(args: argparse.Namespace, folder: Path) -> list[str]:
    """Trains with both methods, draws the picture, and returns the lines of the report."""
    whole = {"model": folder, "tokens": args.tokens, "steps": args.steps}
    short = {**whole, "steps": FEW, "windows": 1}
    ours = train("thinwire", args.rate, lr=args.lr, **whole)
    ddp = train("ddp", args.rate if args.whole else None, lr=args.ddp_lr, **whole)
    seconds, mark, how = ddp.seconds, "", "Both methods ran to the end on the shaped link."
    curves = [curve("thinwire", ours, args.steps), curve("DDP", ddp, args.steps)]
    if not args.whole:
        few = train("ddp", args.rate, lr=args.ddp_lr, **short)
        seconds, step = extrapolated(ddp, few, args.steps)
        mark = " (extrapolated)"
        last = seconds - (ddp.seconds - curves[1].seconds[-1])
        ends = [last - max(0, args.steps - end) * step for end in range(H, args.steps + H, H)]
        curves[1] = replace(curves[1], seconds=ends, extrapolated=True)
        how = (
            f"DDP's are extrapolated: its start and {FEW} steps ran on the shaped link, at "
            f"{step:.1f} s a step after the first. Its loss, memory and bytes are from a whole run "
            f"on an unshaped link, which took {ddp.seconds:.0f} s. Packets are larger there, so "
            "fewer headers are counted for DDP than for thinwire. `--whole` extrapolates nothing."
        )
    alone = train("alone", None, **short)
    d = ours.value("parameters")
    picture = args.results.with_suffix(".png")
    title = f"{Path(args.model).name}, {d / 1e6:.0f} M parameters, two hosts at {args.rate}"
    write_atomically(picture, draw(title, curves))

    def row(name: str, *cells: str) -> str:
        return f"| {name} | {' | '.join(cells)} |"

    both = ours, ddp
    tuned = args.lr == args.ddp_lr == LEARNING_RATE
    return [
        f"# {args.model} on two hosts, link {args.rate}",
        "",
        origin(),
        "",
        f"train.py fine-tunes {d / 1e6:.1f} M parameters on Python's documentation: "
        f"{args.steps} steps of {args.tokens} tokens on each host, AdamW, one seed. thinwire runs "
        "`tw.isoloco(H=8)`, and DDP has torch's defaults. Each host is a network "
        "namespace with one thread, and `tc tbf` shapes its link both ways, with no added delay.",
        "",
        "| | thinwire | DDP | DDP / thinwire |",
        "|---|---|---|---|",
        *(row(line, *(f"{run.value(line):.3f}" for run in both), "") for line in (BEFORE, AFTER)),
        row("seconds", f"{ours.seconds:.0f}", f"{seconds:.0f}{mark}",
            f"{seconds / ours.seconds:.1f}x{mark}"),
        row("bytes on the busiest link", *(f"{run.busiest / 1e6:,.1f} MB" for run in both),
            f"{ddp.busiest / ours.busiest:.0f}x"),
        row("peak memory", *(f"{run.memory / 1e9:.2f} GB" for run in both), ""),
        row("above a loop without exchange, bytes a parameter",
            *(f"{(run.memory - alone.memory) / d:.1f}" for run in both), ""),
        row("learning rate", f"{args.lr:g}", f"{args.ddp_lr:g}", ""),
        "",
        f"![Training loss against bytes and against seconds]({quote(picture.name)})",
        "",
        f"- **The picture** shows the training loss: the mean of both hosts over {H} steps, on "
        "text that both methods read in the same order.",
        "- **Loss** is in nats a token, on 24 windows that neither training nor the search for "
        "learning rates reads. Both hosts print the same value.",
        "- **Seconds** run from the start of the process to its end: imports, loading and both "
        f"evaluations count. thinwire's kernels were compiled before. {how}",
        "- **Bytes** are what a host's interface counted from the start of the process, in the "
        "busier direction. Each host loads the model from its disk. DDP then sends it once "
        f"({4 * d / 1e6:,.1f} MB, which `init_sync=False` would save); thinwire compares hashes.",
        "- **Memory** is the peak resident size of the larger process. The same loop without any "
        f"exchange peaks at {alone.memory / 1e9:.2f} GB in {FEW} steps, with model, gradients, "
        "AdamW's state and activations. The difference of the peaks includes the libraries that a "
        "method loads. A round runs when the activations are freed, and can reuse their memory.",
        "- **Learning rates** "
        + (
            f"are both DDP's best in a small search with {SMALL} on other held-out text "
            "(`--search`)."
            if tuned
            else "were given on the command line."
        ),
    ]  # fmt: skip


def search(args: argparse.Namespace, folder: Path) -> list[str]:
    """Tries each learning rate with both methods, and returns the lines of the report."""
    options = {"model": folder, "tokens": args.tokens, "steps": args.steps, "windows": 12}
    rows = []
    for method, name in NAMES.items():
        runs = [train(method, None, lr=lr, held_out="validation", **options) for lr in SEARCHED]
        losses = [run.value(AFTER) for run in runs]
        cells = [f"**{loss:.3f}**" if loss == min(losses) else f"{loss:.3f}" for loss in losses]
        rows.append(f"| {name} | {' | '.join(cells)} |")
    return [
        "# Learning rates for the run on two hosts",
        "",
        origin(),
        "",
        f"{args.model}, {args.steps} steps of {args.tokens} tokens on each host, one seed. Loss "
        f"after training, on {options['windows']} validation windows; the comparison "
        "evaluates on other windows. The search is small: no other rate was tried, even where the "
        "best one is the lowest or the highest.",
        "",
        f"| learning rate | {' | '.join(f'{lr:g}' for lr in SEARCHED)} |",
        "|---|" + "---|" * len(SEARCHED),
        *rows,
    ]


def report_file(name: str) -> Path:
    """Returns where a report goes by default, and makes its folder."""
    (folder := Path("runs", "two_hosts")).mkdir(parents=True, exist_ok=True)
    return folder / f"{name}.md"


def store(report: str, picture: Path) -> None:
    """Stores the table and the picture of a run with no option, for the manual."""
    shutil.copy(picture, stored.FOLDER / "two_hosts.png")
    table = [line for line in report.splitlines() if line.startswith("|")]
    stored_tables.record("two_hosts", "gpt2", "python recipes/two_hosts/run.py --store", table)


def origin(program: str = "run.py") -> str:
    """Returns the date, the command and the machine."""
    command = shlex.join(["python", f"recipes/two_hosts/{program}", *sys.argv[1:]])
    return f"{date.today()}, `{command}`. {ran_on()}."


def model_folder(model: str) -> Path:
    """Returns the folder of a model, which is downloaded first if it is a name on the hub.

    Raises:
        ConfigError: transformers is not installed, or the model cannot be found.
    """
    if find_spec("transformers") is None:
        raise ConfigError("transformers is not installed; in a clone: pip install -e '.[hf]'")
    if Path(model).is_dir():
        if not Path(model, "config.json").is_file():
            raise ConfigError(f"--model {model} has no config.json; save_pretrained() writes one")
        return Path(model).resolve()
    from huggingface_hub import snapshot_download

    files = ["*.json", "*.txt", "*.safetensors"]
    try:
        return Path(snapshot_download(model, allow_patterns=files, ignore_patterns="*/*"))
    except Exception as error:  # The hub's client raises those of whichever HTTP library it uses.
        raise ConfigError(
            f"--model {model} is no folder, and could not be downloaded: {error}"
        ) from error


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--model", help=f"name on the hub, or folder; by default {MODEL}, to search {SMALL}")
    add("--steps", type=int, help="steps of each host; by default 48, to search 24")
    add("--tokens", type=int, default=128, help="tokens that a host learns in a step")
    add("--rate", default="100mbit", help="rate of the link, each way")
    add("--lr", type=float, default=LEARNING_RATE, help="thinwire's learning rate")
    add("--ddp-lr", type=float, default=LEARNING_RATE, help="DDP's learning rate")
    add("--whole", action="store_true", help="run DDP to the end on the shaped link")
    add("--search", action="store_true", help="compare learning rates instead")
    add("--results", type=Path, help="file to write; by default in runs/two_hosts")
    add("--store", action="store_true", help="also replace the page in bench/results")
    args = parser.parse_args()
    if args.store and len(sys.argv) > 2:
        parser.error("--store is for the run that the page describes, so it takes no other option")
    args.model = args.model or (SMALL if args.search else MODEL)
    if args.steps is None:
        args.steps = 24 if args.search else 48

    def work() -> None:
        for option, least in (("steps", FEW), ("tokens", 2)):
            if (value := getattr(args, option)) < least:
                raise ConfigError(f"--{option} {value} is too few; give at least {least}")
        Lab(2, units.rate(args.rate))  # Refuses now, before a download, without root, ip or tc.
        args.results = args.results or report_file("search" if args.search else "gpt2")
        check_writable(args.results)
        if not args.search and find_spec("matplotlib") is None:
            raise ConfigError("matplotlib is not installed; in a clone: pip install -e '.[report]'")
        folder = model_folder(args.model)
        jobs.compile_kernels()
        text = "\n".join((search if args.search else compare)(args, folder)) + "\n"
        print(text, end="")
        write_atomically(args.results, text.encode())
        if args.store:
            store(text, args.results.with_suffix(".png"))

    return run_program("two_hosts", work, "both hosts are removed")


if __name__ == "__main__":
    sys.exit(main())
