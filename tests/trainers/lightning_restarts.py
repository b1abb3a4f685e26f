"""A rank of a fit that is broken off twice, for `torchrun --max-restarts 2`; FOLDER is given.

At first one rank gets SIGTERM, and dies after all have stopped; then one dies amid a step.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities.exceptions import SIGTERMException

from tests.trainers.lightning_cases import Net, data, flat, trainer

BROKEN_AT = (18, 30)
"""Steps, of the first life and the second."""


class Broken(Net):
    """Breaks off in each life but the last."""

    def training_step(self, batch: Any, number: int) -> torch.Tensor:
        if self.global_rank == 1 and BROKEN_AT[LIFE : LIFE + 1] == (self.global_step,):
            os.kill(os.getpid(), signal.SIGKILL if LIFE else signal.SIGTERM)
        return super().training_step(batch, number)


if __name__ == "__main__":
    folder, rank = Path(sys.argv[1]), int(os.environ["RANK"])
    LIFE = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    torch.set_num_threads(1)
    module = Broken()
    keep = ModelCheckpoint(folder, "{step}", save_last=True, save_on_exception=True)
    fit = trainer(folder, keep)
    found: dict[str, Any] = {}
    try:
        fit.fit(module, data(), ckpt_path="last")
        found["end"] = flat(module)
    except SIGTERMException:
        found["stopped"] = True
    found |= {"steps": fit.global_step, "rounds": fit.strategy.rounds[0].round}
    torch.save(found, folder / f"life-{LIFE}-{rank}.pt")
    if "stopped" in found and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
