"""A trainer with early stopping and a plateau, which a second machine joins in its fifth epoch.

python late_script.py TRAINER NAME
"""

import json
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

kind, name = sys.argv[1:]
EPOCHS, STEPS, BATCH = 40, 10, 8
torch.manual_seed(0)
x = torch.randn(2 * STEPS * BATCH, 16)
y = (x @ torch.randn(16, 4) + 4 * torch.randn(len(x), 4)).argmax(1)
model = nn.Sequential(nn.Linear(16, 24), nn.Tanh(), nn.Linear(24, 4))
optimizer = torch.optim.AdamW(model.parameters(), 0.002)
# No score counts as better than the first, so both depend on all evaluations so far.
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "min", 0.7, 2, 0.9)
PATIENCE = 24
steps = []
found = {"loaded": 0, "evaluations": 0, "passes": 0, "steps": steps, "epochs": {}}


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return STEPS * BATCH

    def __getitem__(self, row):
        Path(f"{name}.loads").touch()
        found["loaded"] += found["passes"] <= 2
        return {"input": row}


def wait_for(file):
    for _ in range(1200):
        time.sleep(0 if name == "alone" or Path(file).exists() else 0.1)


def loss_of(rows, step):
    steps.append([step, rows.tolist()])
    found["passes"] += 1
    if step == 45 and name == "machine-0":
        Path("is-due").touch()
        wait_for("machine-1.loads")
    time.sleep(0 if name == "alone" or step < 45 else 0.01 * len(rows))
    return cross_entropy(model(x[rows]), y[rows])


def score():
    found["evaluations"] += 1
    return cross_entropy(model(x[STEPS * BATCH :]), y[STEPS * BATCH :])


def with_trainer():
    import transformers as hf

    class Own(hf.Trainer):
        def compute_loss(self, model, inputs, **_):
            found["epochs"][self.state.global_step] = self.state.epoch
            return loss_of(inputs["input"], self.state.global_step)

        def evaluate(self, *_, **__):
            metrics = {"eval_loss": score().item()}
            self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
            self.control.should_evaluate = False
            return metrics

    given = hf.TrainingArguments(
        name, num_train_epochs=EPOCHS, per_device_train_batch_size=BATCH, eval_strategy="epoch",
        save_strategy="no", metric_for_best_model="loss", use_cpu=True, disable_tqdm=True,
        report_to=[], remove_unused_columns=False,
    )  # fmt: skip
    stops = [hf.EarlyStoppingCallback(PATIENCE, 9.0)]
    trainer = Own(
        model, given, None, Rows(), Rows(), callbacks=stops, optimizers=(optimizer, plateau)
    )
    wait_for("is-due" if name == "machine-1" else ".")
    trainer.train()
    return trainer.state.global_step


def with_lightning():
    import lightning as L

    class Module(L.LightningModule):
        def training_step(self, batch):
            return loss_of(batch["input"], self.global_step)

        def validation_step(self, _):
            self.log("score", score(), batch_size=1)

        def configure_optimizers(self):
            return {
                "optimizer": optimizer,
                "lr_scheduler": {"scheduler": plateau, "monitor": "score"},
            }

    module = Module()
    module.model = model
    stops = [L.pytorch.callbacks.EarlyStopping("score", 9.0, PATIENCE)]
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = L.Trainer(max_epochs=EPOCHS, callbacks=stops, num_sanity_val_steps=0, **quiet)
    loader = DataLoader(Rows(), BATCH, shuffle=True, generator=torch.Generator().manual_seed(1))
    wait_for("is-due" if name == "machine-1" else ".")
    trainer.fit(module, loader, DataLoader([0]))
    return trainer.global_step


found["end"] = {"Trainer": with_trainer, "Lightning": with_lightning}[kind]()
found["rate"] = optimizer.param_groups[0]["lr"]
found["weights"] = model[0].weight.flatten().tolist()
Path(f"{name}.json").write_text(json.dumps(found))
