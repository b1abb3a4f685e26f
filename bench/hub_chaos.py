"""Chaos: 200 random kills of workers and hub; the run ends as the calm one does, ledger equal.

Four workers learn the handwritten digits through a hub, each a process, until each has given as
many updates as asked for. In the chaotic run, every so many updates one of the workers (or, one
time in five, the hub) is killed with SIGKILL and started again at once.

    python -m bench.hub_chaos

Each run is one line of `--log`; a second call goes on where the first was stopped.
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
import time
from pathlib import Path
from statistics import mean
from typing import Any

from bench import stored, stored_tables
from bench.commands.demo_hub import accuracy_of, demo_settings, final_model
from bench.commands.demo_hub.processes import HubJob, LocalHub, WorkerJob
from thinwire.cli.demos.demo.train import save_digits
from thinwire.errors import TransportError
from thinwire.hub.endpoint import HubEndpoint

N, SEEDS, KILLS = 4, range(3), 200
HUB_SHARE = 0.2


def applied_of(local: LocalHub) -> int:
    try:
        return int(HubEndpoint(local.address, patience=30.0).status()["applied"])
    except TransportError:
        return -1


def kill_one(local: LocalHub, draw: random.Random) -> str:
    alive = [name for name, process in local.workers.items() if process.poll() is None]
    if not alive or draw.random() < HUB_SHARE:
        local.kill_hub()
        local.start_hub()
        return "hub"
    name = draw.choice(alive)
    local.kill_worker(name)
    local.start_worker(name)
    return name


def run(seed: int, kills: int, rounds: int) -> dict[str, Any]:
    draw, killed = random.Random(seed), {"hub": 0, "workers": 0}
    with tempfile.TemporaryDirectory(prefix="thinwire-chaos-") as folder:
        data = f"{folder}/digits.npz"
        save_digits(data, seed)
        job = HubJob(
            demo_settings(seed).as_dict(), f"{folder}/state", "127.0.0.1:0", f"{folder}/log", seed
        )
        jobs = [
            WorkerJob(
                f"w{rank}", "", data, rank, N, seed, 0.1, 0.003 * (1 + rank % 2),
                f"{folder}/w{rank}.pt", rounds,
            )
            for rank in range(N)
        ]  # fmt: skip
        with LocalHub(job, jobs) as local:
            local.start_hub()
            for worker in jobs:
                local.start_worker(worker.name)
            for number in range(1, kills + 1):
                due = number * N * rounds // (kills + 1)
                while applied_of(local) < due:
                    if not any(process.poll() is None for process in local.workers.values()):
                        raise SystemExit("the workers are gone before their updates are")
                    time.sleep(0.01)
                killed["hub" if kill_one(local, draw) == "hub" else "workers"] += 1
            local.wait_workers(300.0)
            local.settled()
            status = HubEndpoint(local.address).status()
            local.stop_hub()
            sent, acknowledged = local.ledger.counts()
        return {
            "seed": seed,
            "kills": kills,
            "rounds": rounds,
            "killed": killed,
            "sent": sent,
            "acknowledged": acknowledged,
            "applied": status["applied"],
            "accuracy": accuracy_of(final_model(Path(folder) / "state"), data, seed),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--kills", type=int, default=KILLS)
    parser.add_argument("--rounds", type=int, default=500, help="updates of each worker")
    commit = stored.origin()["commit"]
    parser.add_argument("--log", type=Path, default=Path(f"runs/hub_chaos-{commit}.jsonl"))
    chosen = parser.parse_args()
    chosen.log.parent.mkdir(parents=True, exist_ok=True)
    lines = chosen.log.read_text().splitlines() if chosen.log.exists() else []
    done = {(r["seed"], r["kills"], r["rounds"]): r for r in map(json.loads, lines)}
    for seed in SEEDS:
        for kills in (0, chosen.kills):
            if (seed, kills, chosen.rounds) in done:
                continue
            result = run(seed, kills, chosen.rounds)
            done[seed, kills, chosen.rounds] = result
            with chosen.log.open("a") as out:
                out.write(json.dumps(result) + "\n")
            print(json.dumps(result), flush=True)
    calm = [done[seed, 0, chosen.rounds] for seed in SEEDS]
    wild = [done[seed, chosen.kills, chosen.rounds] for seed in SEEDS]
    spread = max(r["accuracy"] for r in calm) - min(r["accuracy"] for r in calm)
    apart = mean(r["accuracy"] for r in wild) - mean(r["accuracy"] for r in calm)
    equal = all(r["sent"] == r["acknowledged"] == r["applied"] for r in (*calm, *wild))
    rows = [
        f"| {r['seed']} | {r['kills']} | {r['killed']['workers']} / {r['killed']['hub']} | "
        f"{r['sent']} | {r['acknowledged']} | {r['applied']} | {r['accuracy']:.2%} |"
        for pair in zip(calm, wild, strict=True)
        for r in pair
    ]
    head = "| seed | kills | of workers / the hub | sent | acknowledged | applied | accuracy |"
    if chosen == parser.parse_args([]):
        stored_tables.record("faults", "hub", "python -m bench.hub_chaos", [head, *rows])
    else:
        print("\n".join([head, *rows]))
    if not equal or abs(apart) > spread:
        raise SystemExit("kills changed the ledger or the accuracy; see the table")


if __name__ == "__main__":
    main()
