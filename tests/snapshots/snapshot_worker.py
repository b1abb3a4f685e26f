"""A worker program that the tests launch with torchrun: trains, and dies or stops where told."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from thinwire.base.value import Value


class Worker:
    """What one rank of a gang trains; whoever has it takes the steps."""

    def __init__(self, spec: dict[str, Any], rank: int, group: Any = None) -> None:
        torch.manual_seed(11)
        self.model = nn.Sequential(
            nn.Linear(20, 16), nn.Dropout(0.1), nn.Tanh(), nn.Linear(16, 4)
        )  # fmt: skip
        inner = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.optimizer = tw.LocalSGD(
            self.model,
            inner,
            H=2,
            compressor=Value.from_json(spec["compressor"]),
            exchange=Value.from_json(spec["exchange"]),
            group=group,
        )
        self.schedule = torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [10, 20], 0.5)
        self.data = torch.Generator().manual_seed(100 + rank)
        torch.manual_seed(rank)

    def backward(self) -> None:
        """Leaves the next batch's gradient; dropout draws from torch's own generator."""
        self.optimizer.zero_grad()
        x = torch.randn(8, 20, generator=self.data)
        y = torch.randint(4, (8,), generator=self.data)
        nn.functional.cross_entropy(self.model(x), y).backward()

    def end(self) -> tuple[torch.Tensor, dict[str, Any]]:
        return self.optimizer.anchor, self.optimizer.state_dict()


def main() -> None:
    torch.set_num_threads(1)
    spec, out = json.loads(sys.argv[1]), Path(sys.argv[2])
    tw.init_process_group("gloo")
    rank = dist.get_rank()
    worker = Worker(spec, rank)
    life = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    with tw.Snapshots(out / "snapshots", every=spec["every"]) as snapshots:
        parts = {"schedule": worker.schedule, "data": worker.data, "draws": tw.Draws()}
        snapshots.resume(worker.model, worker.optimizer, **parts)
        began = snapshots.step
        while snapshots.step < spec["steps"]:
            if [life, rank, snapshots.step] in spec["deaths"]:
                # With all files of the last round on the disk, the gang resumes bit-identically.
                snapshots._writing.wait()
                os.kill(os.getpid(), signal.SIGKILL)
            if [rank, snapshots.step] == spec.get("told"):
                # Whole or not there: the test reads it as soon as it appears.
                (out / "pid.part").write_text(str(os.getpid()))
                (out / "pid.part").replace(out / "pid")
                until = time.monotonic() + 100
                while not snapshots._stop_signal:
                    assert time.monotonic() < until, "no signal came"
                    time.sleep(0.01)
            worker.backward()
            worker.optimizer.step()
            worker.schedule.step()
            if snapshots.after_step():
                break
        told = {"stopped": snapshots.stopped, "step": snapshots.step, "began": began, "life": life}
        (out / f"said-{life}-{rank}.json").write_text(json.dumps(told))
    if not told["stopped"]:
        torch.save(worker.end(), out / f"rank{rank}.pt")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
