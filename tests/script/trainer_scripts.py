"""Scripts for trainers that would use DDP, on two ranks or four; nothing here knows of rounds."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from tests.helpers.programs import other_engine

FOLDER, STEPS = Path(sys.argv[1]), 19
N, EACH = int(os.environ["WORLD_SIZE"]), int(os.environ["LOCAL_WORLD_SIZE"])


def net():
    torch.manual_seed(int(os.environ["RANK"]))
    return nn.Sequential(nn.Linear(8, 256), nn.Tanh(), nn.Linear(256, 1))


def data():
    x = torch.randn(4 * N * STEPS, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x[:, :1])


def gradient(model):
    return torch.cat([p.grad.flatten() for p in model.parameters()])


def saved(state):
    return torch.cat([t.flatten() for t in state.values()])


def accelerate():
    from accelerate import Accelerator

    def prepared():
        model = net()
        return accelerator.prepare(
            model, torch.optim.AdamW(model.parameters()), DataLoader(data(), 4)
        )

    def epoch():
        for x, y in loader:
            optimizer.zero_grad()
            accelerator.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()

    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = prepared()
    epoch()
    accelerator.save_state(FOLDER / "state")
    accelerator.wait_for_everyone()
    first = saved(model.state_dict())
    accelerator.free_memory()
    model, optimizer, loader = prepared()
    accelerator.load_state(FOLDER / "state")
    resumed = torch.equal(saved(model.state_dict()), first)
    epoch()
    return {"saved": saved(model.state_dict()), "gradient": gradient(model), "resumed": resumed}


def huggingface():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net()

        def forward(self, x, labels):
            return {"loss": nn.functional.mse_loss(self.net(x), labels)}

    class Look(TrainerCallback):
        def on_pre_optimizer_step(self, *_, model, **__):
            found["gradient"] = gradient(model)

    found = {}
    args = TrainingArguments(
        str(FOLDER / "trainer"), use_cpu=True, max_steps=STEPS, per_device_train_batch_size=4,
        save_steps=10, report_to=[], disable_tqdm=True,
    )  # fmt: skip
    rows = [{"x": x, "labels": y} for x, y in data()]
    trainer = Trainer(Model(), args, train_dataset=rows, callbacks=[Look()])
    trainer.train()
    dist.barrier()
    files = sorted(file.name for file in (FOLDER / "trainer" / "checkpoint-10").glob("thinwire*"))
    return {
        **found,
        "saved": saved(dict(trainer.model.named_parameters())).detach(),
        "files": files,
    }


def lightning():
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net()

        def training_step(self, batch, _):
            return nn.functional.mse_loss(self.net(batch[0]), batch[1])

        def on_after_backward(self):
            found["gradient"] = gradient(self)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    found, module = {}, Module()
    trainer = L.Trainer(
        accelerator="cpu", devices=EACH, num_nodes=N // EACH, strategy="ddp", max_epochs=1,
        logger=False,
        enable_progress_bar=False, enable_model_summary=False, default_root_dir=FOLDER,
    )  # fmt: skip
    trainer.fit(module, DataLoader(data(), 4))
    strategy = type(trainer.strategy).__name__
    return {**found, "saved": saved(dict(module.named_parameters())).detach(), "strategy": strategy}


def fabric():
    from lightning import Fabric

    fabric = Fabric(accelerator="cpu", devices=EACH, num_nodes=N // EACH, strategy="ddp")
    fabric.launch()

    def set_up():
        model = net()
        return fabric.setup(model, torch.optim.AdamW(model.parameters()))

    def epoch():
        for x, y in fabric.setup_dataloaders(DataLoader(data(), 4)):
            optimizer.zero_grad()
            with fabric.no_backward_sync(model, enabled=False):
                fabric.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()

    model, optimizer = set_up()
    epoch()
    fabric.save(FOLDER / "fabric.ckpt", {"model": model, "optimizer": optimizer})
    first = saved(model.state_dict())
    model, optimizer = set_up()
    fabric.load(FOLDER / "fabric.ckpt", {"model": model, "optimizer": optimizer})
    resumed = torch.equal(saved(model.state_dict()), first)
    epoch()
    return {"saved": saved(model.state_dict()), "gradient": gradient(model), "resumed": resumed}


def compiled():
    from torch._dynamo.testing import CompileCounter

    found = []
    for outside in (False, True):
        counter, wrap = CompileCounter(), nn.parallel.DistributedDataParallel
        torch.compiler.reset()
        raw = net()
        model = wrap(raw) if outside else wrap(torch.compile(raw, backend=counter, fullgraph=True))
        model = torch.compile(model, backend=counter) if outside else model
        optimizer = torch.optim.AdamW(model.parameters())
        for _ in range(STEPS):
            x = torch.randn(4, 8)
            optimizer.zero_grad()
            nn.functional.mse_loss(model.train()(x), x[:, :1]).backward()
            optimizer.step()
            with torch.no_grad():
                scored = model.eval()(torch.ones(4, 8))
        plain = net()
        plain.load_state_dict(raw.state_dict())
        found.append((counter.frame_count, torch.allclose(scored, plain(torch.ones(4, 8)))))
    return {"saved": saved(raw.state_dict()), "gradient": gradient(raw), "found": found}


if __name__ == "__main__":
    torch.set_num_threads(1)
    if other_engine.VARIABLE in os.environ:
        other_engine.init_process_group()
    results = {
        each.__name__: each() for each in (accelerate, huggingface, lightning, fabric, compiled)
    }
    torch.save(results, FOLDER / f"end-{os.environ['RANK']}.pt")
