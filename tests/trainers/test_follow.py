"""Trainers whose workers meet in a folder, each started alone; and what a clock cannot do there."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from thinwire.base.store import open_store
from thinwire.local_steps.store_rounds.reader import newest_model, progress
from thinwire.trainers.attach import check_trainer


def test_a_trainers_ranks_cannot_take_unequal_numbers_of_steps() -> None:
    p = nn.Parameter(torch.ones(4))
    inner = torch.optim.SGD([p], lr=0.1)
    rounds = tw.attach([p], inner, H=tw.Timed(seconds=9), group=tw.Seat(0, 2))
    with pytest.raises(tw.ConfigError, match=r"group=tw\.Bucket"):
        check_trainer(rounds)


def check_run(folder: Path, model: nn.Module, rounds: int) -> None:
    """Asserts that a run's only worker has done its rounds, has left, and holds their result."""
    run = progress(open_store(folder))
    assert (run.round, run.left, run.listed[-1]) == (rounds, (0,), (0,))
    _, state = newest_model(open_store(folder))
    for name, p in model.named_parameters():
        assert torch.equal(state[name], p.detach()), name


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_hugging_faces_trainer_over_a_bucket(tmp_path: Path) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    from thinwire.huggingface import ThinwireCallback

    text = torch.arange(8)
    data = [{"input_ids": text, "labels": text}] * 64
    model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=8, n_embd=8, n_layer=1, n_head=1))
    arguments = TrainingArguments(
        str(tmp_path / "out"), max_steps=10, save_strategy="no", report_to="none", use_cpu=True
    )
    group = tw.Bucket(tmp_path / "run", rank=0, N=1)
    callback = ThinwireCallback(group=group, **tw.sparseloco(H=4))
    Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()  # type: ignore[arg-type]
    check_run(tmp_path / "run", model, rounds=3)


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_lightning_over_a_bucket(tmp_path: Path) -> None:
    import lightning.pytorch as pl
    from torch.utils.data import DataLoader, TensorDataset

    from thinwire.lightning import ThinwireStrategy

    class Net(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(4, 2)

        def training_step(self, batch: Any, number: int) -> Any:
            return self.layer(batch[0]).square().mean()

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    net, data = Net(), DataLoader(TensorDataset(torch.ones(40, 4)), batch_size=4)
    group = tw.Bucket(tmp_path / "run", rank=0, N=1)
    # Lightning would open a port for its process group, of which this is the only rank.
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        pl.Trainer(
            accelerator="cpu", devices=1, max_epochs=1, logger=False, enable_checkpointing=False,
            enable_progress_bar=False, strategy=ThinwireStrategy(group=group, **tw.sparseloco(H=4)),
        ).fit(net, data)  # fmt: skip
    finally:
        dist.destroy_process_group()
    check_run(tmp_path / "run", net, rounds=3)
