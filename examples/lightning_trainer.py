"""Lightning on thin wires; `devices=4` starts four processes, each with a part of the data."""

import warnings

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import thinwire as tw
from thinwire.lightning import ThinwireStrategy

warnings.filterwarnings("ignore", module="lightning")


class Classifier(lightning.LightningModule):
    """As any module of Lightning."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))

    def training_step(self, batch: list[torch.Tensor], _: int) -> torch.Tensor:
        x, y = batch
        return nn.functional.cross_entropy(self.net(x), y)

    def validation_step(self, batch: list[torch.Tensor], _: int) -> None:
        x, y = batch
        self.log("accuracy", (self.net(x).argmax(1) == y).float().mean(), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=0.01)


if __name__ == "__main__":  # The other processes import this file.
    lightning.seed_everything(0, verbose=False)
    x = torch.randn(8192, 32)
    data = TensorDataset(x, (x @ torch.randn(32, 4)).argmax(1))
    learned, judged = torch.utils.data.random_split(data, [7168, 1024])
    strategy = ThinwireStrategy(**tw.isoloco(H=8))  # The only line that is thinwire's.
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy=strategy, max_epochs=4, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(Classifier(), DataLoader(learned, 32, shuffle=True), DataLoader(judged, 256))
    if trainer.is_global_zero:
        rounds, accuracy = strategy.rounds[0], float(trainer.callback_metrics["accuracy"])
        print(f"accuracy {accuracy:.3f} after {rounds.round} rounds; this rank sent "
              f"{rounds.stats.uplink} bytes")  # fmt: skip
