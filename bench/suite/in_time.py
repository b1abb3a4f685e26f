"""Time to DDP's final loss under `thinwire run`, on a line that needs 8 steps' time for a round.

    sudo python bench/suite/in_time.py      # ten minutes; run nothing beside it

Four hosts run one script that is written for DDP: the suite's GPT with AdamW. It sleeps so that
each step takes `STEP` seconds, since the hosts share this machine's cores. The line is slowed to
match: the ratio of round to step is about that of 124 M parameters on GPUs at 120 Mbit/s.
"""

from __future__ import annotations

import argparse
import copy
import json
import os
import re
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

sys.path += [str(Path(__file__).parents[1] / name) for name in ("", "netlab")]
import stored

NAME, COMMAND = "in_time", "python bench/suite/in_time.py"
HOSTS, STEP, TRIP = 4, 0.03, 0.05
MBITS = (1.8, 1.5)
"""The rates of the line, in Mbit/s."""
TASKS = {800: "gpt-adamw", 3200: "gpt-adamw-long"}
LOOKS = (0.7, 0.75, 0.8, 0.85, 0.9, 0.95, 1.0)
"""The shares of the run after which the model is kept, to be scored at the end."""


def train(steps: int, file: Path) -> None:
    """The script that the ranks run; rank 0 writes the seconds and the loss of each look."""
    import torch
    import torch.distributed as dist
    from suite_tasks import tasks

    dist.init_process_group("gloo")
    task, rank, draws = tasks(Path())[TASKS[steps]], dist.get_rank(), torch.Generator()
    raw = task.model(0)
    model = torch.nn.parallel.DistributedDataParallel(raw)
    optimizer = task.optimizer(raw)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, task.rate)
    task.batch(draws)  # Reads the text.
    draws.manual_seed(0)
    dist.barrier()
    # One step early: right after a round has begun, reading the model would wait for it.
    looked_at = [round(share * steps) - (share < 1) for share in LOOKS]
    began, kept, reports = time.monotonic(), [], []
    for step in range(1, steps + 1):
        until = time.monotonic() + STEP
        x, y = (each.chunk(HOSTS)[rank] for each in task.batch(draws))
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x).flatten(0, 1), y.flatten()).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), task.clip, foreach=True)
        time.sleep(max(0.0, until - time.monotonic()))
        optimizer.step()
        schedule.step()
        for rounds in getattr(model, "rounds", ()) if step == steps // 2 else ():
            rounds.on_round = reports.append
        if rank == 0 and step in looked_at:
            kept.append((copy.deepcopy(raw.state_dict()), time.monotonic() - began))
    looks, scored = [], task.model(0)
    for state, seconds in kept:
        scored.load_state_dict(state)
        looks.append([round(seconds, 1), round(task.score(scored)["loss"], 4)])
    each = torch.tensor(median(report.took for report in reports) / STEP if reports else 0.0)
    dist.all_reduce(each)
    if rank == 0:
        file.write_text(json.dumps({"looks": looks, "round": round(float(each) / HOSTS, 1)}))
    dist.barrier()
    dist.destroy_process_group()


def on_line(script: list[str], mbit: float, limit: float) -> tuple[str, int]:
    """Runs a script with thinwire on a slow line; for 0, with DDP on one that costs nothing.

    Returns:
        Its output, and the bytes that the busiest host has sent.
    """
    from lab import Lab

    lab = Lab(HOSTS, 1e6 * mbit, trip=TRIP) if mbit else Lab(HOSTS, None)
    prefix = ["-m", "thinwire_cli", "run", sys.executable] if mbit else []
    with tempfile.NamedTemporaryFile("r") as log, lab:
        try:
            traffic = lab.job([*prefix, *script], {}, False, limit, Path(log.name))
        finally:
            sys.stderr.write(output := log.read())
    return output, max(traffic.sent)


def schedule_in(log: str) -> str:
    """Returns the schedule that a run has logged at its end."""
    return "".join(re.findall(r"give this as H: (.*)", log))


def measure(steps: int, mbit: float) -> stored.Row:
    """Returns the looks of a run on that line, and the schedule that it chose."""
    with tempfile.NamedTemporaryFile("r") as file:
        log, _ = on_line([__file__, "--train", f"{steps}", file.name], mbit, 120 + 4 * steps * STEP)
        return json.load(file) | {"H": schedule_in(log)}


def page(rows: list[stored.Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    lines = []
    for own in sorted((r for r in rows if r["mbit"]), key=lambda r: (-r["steps"], -r["mbit"])):
        for ddp in stored.find(rows, mbit=0, steps=own["steps"]):
            (seconds, loss), (took, ended) = ddp["looks"][-1], own["looks"][-1]
            first = next((at for at, value in own["looks"] if value <= loss), None)
            lines.append([
                f"{own['steps']}", f"{own['mbit']:g}", f"{own['round']:g}",
                f"{seconds:.0f} s, loss {loss:.3f}",
                f"{took / seconds:.2f}x, loss {100 * (ended / loss - 1):+.1f} %",
                "not reached" if first is None else f"{first / seconds:.2f}x", f"`{own['H']}`",
            ])  # fmt: skip
    head = [
        "steps",
        "Mbit/s",
        "a round, in steps",
        "DDP",
        "thinwire's whole run",
        "time to DDP's final loss",
        "H that it chose",
    ]
    return [
        "# DDP's loss in DDP's time",
        stored.source(rows),
        f"{HOSTS} hosts run one script for DDP: [the suite's](suite.md) GPT with AdamW, one seed. "
        "DDP has a link that costs nothing. `thinwire run`, with no option, has "
        f"a slow one with a round trip of {1e3 * TRIP:.0f} ms.",
        f"**Steps and link are slowed.** A step sleeps until it has taken {1e3 * STEP:.0f} ms, and "
        "the link is so slow that a round takes about 8 steps, as with GPUs on a real one; the "
        "table has its median in the second half. The model is scored after "
        f"{', '.join(f'{100 * share:.0f}' for share in LOOKS)} % of the steps.",
        stored.table(head, lines),
        "If the cores cannot keep that pace, DDP's time is over the steps' nominal one, and the "
        "link weighs less than on a faster machine. A model that has DDP's loss at the first look "
        "may have reached it sooner.",
        "Workers wait for rounds that take longer than H steps. The dense first rounds "
        "cost the same time in any run, so they weigh more in a short one.",
    ]


def main() -> None:
    import jobs

    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--steps", nargs="+", type=int, choices=TASKS, default=list(TASKS))
    p.add_argument("--mbit", nargs="*", type=float, default=[0, *MBITS], help="0 runs DDP")
    asked = p.parse_args()
    stored.origin()
    jobs.compile_kernels()
    for steps in asked.steps:
        for mbit in asked.mbit:
            stored.store(NAME, COMMAND, {"steps": steps, "mbit": mbit}, measure(steps, mbit))
    stored.write_page(NAME, page(stored.rows_of(NAME)))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--train"] and "RANK" in os.environ:
        train(int(sys.argv[2]), Path(sys.argv[3]))
    else:
        main()
