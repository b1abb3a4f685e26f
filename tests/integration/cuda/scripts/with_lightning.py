"""Lightning with DDP, FSDP2 or ZeRO-2, which validates, saves and resumes."""

from __future__ import annotations

import os

import lightning.pytorch as pl
import torch
from common import BATCH, RANK, STEPS, Net, digest, parser, pause, report, texts
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DeepSpeedStrategy, ModelParallelStrategy
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

CARDS = int(os.environ["LOCAL_WORLD_SIZE"])
STRATEGIES = {
    "ddp": lambda: "ddp",
    "fsdp2": lambda: ModelParallelStrategy(data_parallel_size=CARDS, tensor_parallel_size=1),
    "zero2": lambda: DeepSpeedStrategy(
        stage=2, reduce_bucket_size=4096, allgather_bucket_size=4096,
        logging_batch_size_per_gpu=BATCH,
    ),
}  # fmt: skip

options = parser()
options.add_argument("way", choices=STRATEGIES)
args = options.parse_args()


class Module(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net, self.scores, self.last = Net(), [], None

    def configure_model(self) -> None:
        if args.way == "fsdp2":
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=0.01)

    def training_step(self, words: torch.Tensor) -> torch.Tensor:
        if self.global_step == args.pause_at:
            pause(args.out)
        self.log("loss", loss := self.net(words), sync_dist=True)
        return loss

    def validation_step(self, words: torch.Tensor) -> None:
        self.scores.append(self.net(words).item())

    def on_save_checkpoint(self, checkpoint: dict) -> None:
        checkpoint["first_score"] = self.scores[0]

    def on_load_checkpoint(self, checkpoint: dict) -> None:
        self.scores = [checkpoint["first_score"]]

    def on_train_end(self) -> None:
        # Later, Lightning moves the model to the host, where NCCL cannot gather it.
        state = self.state_dict().items()
        self.last = digest({k: t.full_tensor() if isinstance(t, DTensor) else t for k, t in state})


checkpoints = ModelCheckpoint(args.out, "{step}", every_n_train_steps=14, save_top_k=-1)
trainer = pl.Trainer(
    accelerator="cuda", devices=CARDS,
    strategy=STRATEGIES[args.way](), precision="bf16-mixed", max_steps=STEPS, val_check_interval=8,
    callbacks=[checkpoints], logger=False, enable_progress_bar=False, enable_model_summary=False,
)  # fmt: skip
module = Module()
trainer.fit(
    module, DataLoader(texts(8192), BATCH, shuffle=True), DataLoader(texts(256, seed=1), 256),
    ckpt_path=args.out / "step=14.ckpt" if args.resume else None,
)  # fmt: skip
report(args.out, RANK, scores=module.scores, model=module.last)
