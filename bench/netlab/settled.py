"""A settled round of the default on 8 hosts: is it as fast as the wire and the cores allow?

    python bench/netlab/settled.py      # 12 M parameters, 100 Mbit/s; about three minutes

A round is settled when the default's density has stopped falling. `rounds.py` times it on shaped
and on unshaped links, and torchft's DiLoCo and PowerSGD on the shaped ones. Writes
RESULTS-settled.md. Needs root, and 6 GB of memory.
"""

from __future__ import annotations

import argparse
import importlib.util
import shlex
import sys
from datetime import date
from pathlib import Path
from statistics import median
from typing import Any

from jobs import JobFailed, compile_kernels
from lab import ABOUT, Lab
from lines import Results, in_lab
from rounds import DILOCO, METHODS, POWERSGD

from thinwire.base import units
from thinwire.base.files import check_writable, write_atomically
from thinwire.errors import ConfigError
from thinwire.runs import ran_on
from thinwire_cli.signals import run_program

OURS = "settled default"
PEERS = (DILOCO, *POWERSGD)
H = 8
"""Local steps between two rounds; PowerSGD communicates in each of them."""
MATRICES = 12
GOAL = 1.3


def tables(shaped: Results, unshaped: dict[str, Any], rate: float) -> list[str]:
    """Returns the goal and the peers in Markdown.

    Args:
        shaped: what rounds.py measured on the shaped links, thinwire's round first.
        unshaped: the same of thinwire's round on unshaped links.
        rate: bits per second of a shaped link.
    """
    took, coding = median(shaped[0]["spans"]), median(unshaped["spans"])
    wire = 8 * shaped[0]["interface"] / rate
    ratio = took / max(wire, coding)
    lines = [
        "| a round, s | wire time, s | coding time, s | round / the larger of the two | goal |",
        "|---|---|---|---|---|",
        f"| {took:.3f} | {wire:.3f} | {coding:.3f} | {ratio:.2f} | <= {GOAL} |",
        "",
        f"| communication of {H} local steps | seconds | min to max | MB on the busiest link | "
        "measured |",
        "|---|---|---|---|---|",
    ]
    for found in shaped:
        spans, steps = found["spans"], found["method"] in POWERSGD
        times, name = H if steps else 1, "thinwire" if found["method"] == OURS else found["method"]
        lines.append(
            f"| {name} | {times * median(spans):.2f} "
            f"| {times * min(spans):.2f} to {times * max(spans):.2f} "
            f"| {times * found['interface'] / 1e6:.2f} "
            f"| {len(spans)} {f'steps; a step x {H}' if steps else 'rounds'} |"
        )
    return lines


def text(args: argparse.Namespace, shaped: Results, unshaped: dict[str, Any]) -> str:
    """Returns the whole of RESULTS-settled.md."""
    command = shlex.join(["python", "bench/netlab/settled.py", *sys.argv[1:]])
    method = METHODS[OURS]
    lines = [
        f"# A settled round of {unshaped['params'] / 1e6:.3g} M parameters, {args.hosts} hosts, "
        f"{args.rate}",
        "",
        f"{date.today()}, `{command}`. The hosts are network namespaces that share this machine's "
        f"cores, with links shaped both ways by `tc tbf`: {ABOUT}. {ran_on()}.",
        "",
        "A round is settled once the default's density has fallen to its final value. thinwire "
        f"runs that final compressor, `{method['compressor']!r}`, and the default's exchange, "
        f"`{method['exchange']!r}`. The model is {MATRICES} square matrices, and normal noise "
        "stands in for local steps, which are not timed. A round lasts from the first host's "
        "start to the last host's end; seconds are medians.",
        "",
        "- **Wire time** is the busiest link's bytes divided by the link rate.\n"
        "- **Coding time** is the time of the same round on the same cores over unshaped links.\n"
        "- **Bytes** are counted at the network interface, in its busier direction. They include "
        "headers and the barriers between rounds.",
        "",
        *tables(shaped, unshaped, units.rate(args.rate)),
        "",
        "This table compares costs only, not what each method learns, and it leaves out start-up "
        "and first rounds. DiLoCo sends float32, and is usually run with many more local steps a "
        "round. PowerSGD's seconds include DDP's copies of the gradients.",
    ]
    return "\n".join(lines) + "\n"


def main() -> int:
    parser = argparse.ArgumentParser(description="A settled round of the default, peers beside.")
    add = parser.add_argument
    add("--params", type=int, default=12_000_000, help="parameters of the model")
    add("--hosts", type=int, default=8, help="number of hosts")
    add("--rate", default="100mbit", help="rate of each link, each way")
    add("--seconds", type=float, default=10.0, help="time for each method's rounds; 2 at least run")
    add("--peers", nargs="*", choices=PEERS, default=PEERS, help="methods beside thinwire")
    add("--runs", type=Path, default=Path("runs/netlab"), help="folder for the hosts' output")
    add("--results", type=Path, default=Path(__file__).with_name("RESULTS-settled.md"))
    args = parser.parse_args()

    def work() -> None:
        for option, least in (("hosts", 2), ("params", 1000 * MATRICES)):
            if (value := getattr(args, option)) < least:
                raise ConfigError(f"--{option} {value} is too few; give at least {least}")
        Lab(args.hosts, units.rate(args.rate))  # Refuses now without root, ip or tc.
        if DILOCO in args.peers and importlib.util.find_spec("torchft") is None:
            raise ConfigError("torchft is not installed; in a clone: pip install -e '.[elastic]'")
        check_writable(args.results)
        args.runs.mkdir(parents=True, exist_ok=True)
        log = args.runs / "settled.log"
        options = ["--params", f"{args.params}", "--matrices", f"{MATRICES}", "--apart"]
        options += ["--rounds", "2", "--seconds", f"{args.seconds}", "--methods", OURS]
        compile_kernels()
        try:
            print("unshaped links ...", file=sys.stderr)
            (unshaped,) = in_lab(options, "unlimited", hosts=args.hosts, log=log)
            print(f"{args.rate} ...", file=sys.stderr)
            shaped = in_lab([*options, *args.peers], args.rate, hosts=args.hosts, log=log)
        except JobFailed as error:
            raise JobFailed(f"{error}; {log} has the hosts' output") from None
        found = text(args, shaped, unshaped)
        print(found, end="")
        write_atomically(args.results, found.encode())

    return run_program("settled", work, "all hosts are removed")


if __name__ == "__main__":
    sys.exit(main())
