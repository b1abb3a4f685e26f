"""The speedup of a second GPU machine, by join mode's own protocol in virtual time.

python -m bench.headline.to_scale
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch

from bench import stored
from bench.headline.headline_page import FLOPS, MBITS, NAME, STEPS, TOKENS, TRIP
from tests.integration.simulator.cluster import play
from tests.integration.simulator.invariants import check
from tests.integration.simulator.scenario import Hardware, Scenario
from thinwire.local_steps.runtime.pacer import CODING_ON_GPU

COMMAND = "python -m bench.headline.to_scale"
ADAPTERS = {135e6: 4.9e6, 1e9: 11e6, 7e9: 40e6}
"""For each model, about the parameters of LoRA with rank 16 on all linear layers."""


def simulate(trained: float, step: float, mbit: float) -> stored.Row:
    """Returns the speedup of two machines that each take half of one machine's batch."""
    # That job's tensors are tiny, so its costs are the host's, which a GPU does not shorten.
    (host,) = stored.find(stored.rows_of("overhead"), job="launches")
    coding = CODING_ON_GPU * trained + host["round_cost"]
    machine = Hardware(mbit, step + host["step_cost"], TRIP / 2, coding_seconds=coding)
    cluster = play(Scenario(trained, (machine, machine), STEPS))
    check(cluster)
    scripts = [each.scripts[0] for each in cluster.machines]
    seconds = max(each.exited_at for each in scripts) - max(each.ready_at for each in scripts)
    link = cluster.machines[0].link
    return {
        "step": round(step, 3),
        "speedup": round(2 * STEPS * step / seconds, 2),
        "bytes": round(link.sent + link.received),
        "warns": any("[slow-rounds]" in line.text for line in cluster.timeline.lines),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    for parameters, adapters in ADAPTERS.items():
        # A frozen weight needs no gradient, which saves two of its six operations a token.
        for trained, operations in ((parameters, 6), (adapters, 4)):
            step = operations * parameters * TOKENS / FLOPS
            for mbit in MBITS:
                key = {"job": "scale", "parameters": parameters, "trained": trained, "mbit": mbit}
                stored.store(NAME, COMMAND, key, simulate(trained, step, mbit), asked.out)


if __name__ == "__main__":
    main()
