"""SmolLM2-135M with LoRA on two hosts at 50 Mbit/s, by thinwire and by DDP: loss, time, bytes.

    python recipes/two_hosts/lora.py            # about 5 minutes; writes a table in runs/

Both hosts are network namespaces of this machine, as in run.py, so it needs root on Linux.
"""

from __future__ import annotations

import argparse
import os
import sys
from importlib.util import find_spec
from pathlib import Path

from run import AFTER, BEFORE, Lab, Run, jobs, model_folder, origin, report_file, train

from thinwire.base import units
from thinwire.base.files import check_writable, write_atomically
from thinwire.errors import ConfigError, ThinwireError
from thinwire_cli.signals import run_program

HEADERS = 66
"""Bytes of a packet that are no payload: Ethernet, IP, and TCP with timestamps."""


def on_link(run: Run, line: str, headers: int = 0) -> int:
    """Returns the bytes in the busier direction of an interface when that line was printed."""
    counted = (each for host in run.hosts for each in host["lines"][line]["link"])
    return int(max(size - headers * packets for size, packets in counted))


def compare(args: argparse.Namespace, folder: Path) -> list[str]:
    """Trains with both methods, and returns the lines of the report."""
    options = {"model": folder, "tokens": args.tokens, "steps": args.steps, "lr": args.lr}
    both, loads = [], []
    for method in ("thinwire", "ddp"):
        both.append(train(method, args.rate, "train_lora.py", **options))
        loads.append(os.getloadavg()[0])
    ours, ddp = both
    d, whole = ours.value("trained parameters"), ours.value("parameters")
    gradients, first = 4 * d * args.steps, "before step 1"
    if ddp.busiest < gradients:
        raise ThinwireError(
            f"DDP sent {ddp.busiest:,} bytes, fewer than its gradients have: the trainer has not "
            "wrapped the model, so there is nothing to compare with"
        )
    logged = 1e6 * ours.hosts[0]["lines"]["megabytes in the log"]["value"]
    payload = on_link(ours, AFTER, HEADERS)
    busy = max(loads) > 1.25 * (os.cpu_count() or 1)

    def row(name: str, *cells: str) -> str:
        return f"| {name} | {' | '.join(cells)} |"

    return [
        f"# {args.model} with LoRA on two hosts, link {args.rate}",
        "",
        origin("lora.py"),
        "",
        f"[train_lora.py](train_lora.py) trains {d / 1e6:.2f} M of {whole / 1e6:.1f} M parameters "
        f"in float32 with TRL's `SFTTrainer`, on Python's documentation: {args.steps} steps of "
        f"{args.tokens} tokens on each host, AdamW at {args.lr:g} for both methods, not tuned, one "
        "seed. thinwire runs `tw.qsparse_local_sgd(H=8)`, and DDP has the trainer's defaults. Both "
        "run to the end on the shaped link.",
        "",
        "| | thinwire | DDP | DDP / thinwire |",
        "|---|---|---|---|",
        *(row(line, *(f"{run.value(line):.3f}" for run in both), "") for line in (BEFORE, AFTER)),
        row("seconds", *(f"{run.seconds:.0f}" for run in both),
            f"{ddp.seconds / ours.seconds:.1f}x"),
        row("bytes before step 1", *(f"{on_link(run, first) / 1e3:,.0f} kB" for run in both),
            f"{on_link(ddp, first) / on_link(ours, first):,.0f}x"),
        row("bytes in all", *(f"{run.busiest / 1e3:,.0f} kB" for run in both),
            f"{ddp.busiest / ours.busiest:,.0f}x"),
        "",
        "- **Loss** is in nats a token, on 24 windows that training does not read.",
        "- **Bytes** are what a host's interface counted from the start of the process, in the "
        "busier direction. Each host loads the model from its disk; DDP then sends it once.",
        f"- **The adapters' gradients alone** are {gradients / 1e3:,.0f} kB under DDP, 4 bytes for "
        f"each trained parameter and step: {gradients / ours.busiest:.0f} times all of thinwire's "
        "bytes.",
        f"- **thinwire's log** reports {logged / 1e3:,.0f} kB, which is {logged / payload:.0%} of "
        f"the interface's payload ({payload / 1e3:,.0f} kB, without {HEADERS} bytes of headers a "
        "packet). The rest is the trainer's own messages, the store and Gloo's framing.",
        "- **Seconds** run from the start of the process to its end, with imports, loading and "
        "both evaluations."
        + f" They were taken on a busy machine (load {loads[0]:.1f} and {loads[1]:.1f} on "
        f"{os.cpu_count()} cores), and say little." * busy,
    ]  # fmt: skip


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-135M", help="name on the hub, or folder")
    add("--steps", type=int, default=48, help="steps of each host")
    add("--tokens", type=int, default=64, help="tokens that a host learns in a step")
    add("--rate", default="50mbit", help="rate of the link, each way")
    add("--lr", type=float, default=1e-3, help="learning rate of both methods")
    add("--results", type=Path, help="file to write; by default in runs/two_hosts")
    args = parser.parse_args()

    def work() -> None:
        for option, least in (("steps", 1), ("tokens", 2)):
            if (value := getattr(args, option)) < least:
                raise ConfigError(f"--{option} {value} is too few; give at least {least}")
        if not (find_spec("peft") and find_spec("trl")):
            raise ConfigError("this recipe needs peft and trl: pip install peft trl")
        Lab(2, units.rate(args.rate))  # Refuses now, before a download, without root, ip or tc.
        args.results = args.results or report_file("lora")
        check_writable(args.results)
        folder = model_folder(args.model)
        jobs.compile_kernels()
        text = "\n".join(compare(args, folder)) + "\n"
        print(text, end="")
        write_atomically(args.results, text.encode())

    return run_program("two_hosts", work, "both hosts are removed")


if __name__ == "__main__":
    sys.exit(main())
