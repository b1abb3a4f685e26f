"""Six ordinary training loops, which know nothing of thinwire. runs.py starts this script.

With --baseline, a process takes half of each batch, and averages its gradients in that way.
"""

from __future__ import annotations

import argparse
import os
import time
import zlib
from pathlib import Path

import torch
import transformers as hf
from torch import nn
from torch.utils.data import DataLoader, StackDataset, Subset, random_split

from bench.gpu import baselines, pace, protocol
from bench.gpu.models import DEVICE, IS_TINY, MODELS, Job
from bench.gpu.protocol import Order, Report
from bench.netlab.lab import own_counters

HELD_OUT_BATCHES = 32
WARMUP_STEPS = 20


class Stopwatch:
    """Times each step, and pauses where the run's order says so."""

    def __init__(self, batch: int) -> None:
        self.order = Order(options.steps if options.unattended else 0)
        self.report = Report([], [], [])
        self._batch = batch

    def start(self) -> None:
        """Begins the next step, as soon as that is allowed."""
        if self.order.steps <= len(self.report.seconds) < options.steps:
            self._pause()
        self._rows = pace.Rows.count
        self._sent = own_counters()[1]
        self._began = time.perf_counter()

    def step_ends(self, loss: float) -> None:
        """Takes the step's loss, since the device has computed that once the host knows it."""
        self.report.seconds.append(round(time.perf_counter() - self._began, 5))
        self.report.sent.append(own_counters()[1] - self._sent)
        self.report.samples.append((pace.Rows.count - self._rows) / self._batch)
        self.start()

    def _pause(self) -> None:
        torch.cuda.empty_cache()  # Other runs need the card meanwhile.
        protocol.write(Path(protocol.REPORT), self.report)
        while self.order.steps <= len(self.report.seconds):
            time.sleep(protocol.POLL_SECONDS)
            self.order = protocol.read(Path("..", protocol.ORDER), Order) or Order()


def wrapped(model: nn.Module) -> nn.Module:
    if options.compile:
        model = torch.compile(model)
    if options.baseline:
        model = baselines.wrap(model, options.baseline, lambda: stopwatch.order.step_bytes)
    return model


def loader_of(job: Job, data: Subset) -> DataLoader:
    generator = torch.Generator().manual_seed(options.seed + 1)
    order = torch.randint(len(data), (options.steps, job.batch), generator=generator)
    if options.baseline:
        order = order.chunk(2, 1)[int(os.environ["RANK"])]
    samples = Subset(data, order.flatten().tolist())
    return DataLoader(samples, order.shape[1], pin_memory=DEVICE == "cuda")


def optimizer_of(job: Job):
    """Returns the optimizer, its schedule and the loss scaler."""
    params = [p for p in job.model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(params, job.rate, fused=DEVICE == "cuda")

    def factor(step: int) -> float:
        return min((step + 1) / WARMUP_STEPS, 1, 4 * (1 - step / options.steps))

    scaler = torch.amp.GradScaler(DEVICE, 1024.0, enabled=job.precision == torch.float16)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, factor), scaler


def plain(job: Job, data: Subset) -> None:
    """The loop of Hugging Face's course, in which the model returns its loss."""
    model = wrapped(job.model)
    loader = loader_of(job, data)
    optimizer, schedule, scaler = optimizer_of(job)
    stopwatch.start()
    for batch in loader:
        inputs = {name: value.to(DEVICE, non_blocking=True) for name, value in batch.items()}
        with torch.autocast(DEVICE, job.precision):
            loss = model(**inputs).loss
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
        optimizer.zero_grad()
        stopwatch.step_ends(loss.item())


def counting(job: Job, data: Subset) -> None:
    """The loop of PyTorch's tutorials, which counts its hits."""
    model = wrapped(job.model)
    loader = loader_of(job, data)
    optimizer, schedule, scaler = optimizer_of(job)
    hits = 0
    stopwatch.start()
    for batch in loader:
        labels = batch.pop("labels").to(DEVICE)
        with torch.autocast(DEVICE, job.precision):
            scores = model(**{name: value.to(DEVICE) for name, value in batch.items()}).logits
            loss = nn.functional.cross_entropy(scores, labels)
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
        hits += (scores.argmax(1) == labels).sum().item()
        stopwatch.step_ends(loss.item())
    print(f"accuracy {hits / len(loader.dataset):.4f}")


def own_batches(job: Job, data: Subset) -> None:
    """A loop like nanoGPT's, without a loader."""
    model = wrapped(job.model)
    text = job.data["input_ids"][torch.tensor(data.indices)]
    optimizer, schedule, _ = optimizer_of(job)
    stopwatch.start()
    for _ in range(options.steps):
        x = text[torch.randint(len(text), (job.batch,))].to(DEVICE)
        with torch.autocast(DEVICE, job.precision):
            loss = model(input_ids=x, labels=x).loss
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        stopwatch.step_ends(loss.item())


def trainer(job: Job, data: Subset, accumulation: int = 1) -> None:
    """Hugging Face's `Trainer`."""

    class Timer(hf.TrainerCallback):
        def on_log(self, args, state, control, logs, **others):
            if "loss" in logs:
                stopwatch.step_ends(logs["loss"])

    arguments = hf.TrainingArguments(
        "out",
        max_steps=options.steps,
        learning_rate=job.rate,
        warmup_steps=10,
        per_device_train_batch_size=job.batch // accumulation,
        gradient_accumulation_steps=accumulation,
        gradient_checkpointing=accumulation > 1,
        bf16=job.precision == torch.bfloat16 and DEVICE == "cuda",
        fp16=job.precision == torch.float16 and DEVICE == "cuda",
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        remove_unused_columns=False,
    )
    run = hf.Trainer(job.model, arguments, train_dataset=data, callbacks=[Timer()])
    run.remove_callback(hf.PrinterCallback)
    stopwatch.start()
    run.train()


def accumulating(job: Job, data: Subset) -> None:
    """A `Trainer` with four micro-batches and activation checkpointing."""
    trainer(job, data, 4)


def lightning(job: Job, data: Subset) -> None:
    """Lightning's `Trainer`."""
    import lightning as L  # noqa: N812

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = job.model

        def training_step(self, batch):
            return self.model(**batch).loss

        def on_train_batch_end(self, outputs, batch, index):
            stopwatch.step_ends(outputs["loss"].item())

        def configure_optimizers(self):
            optimizer, schedule, _ = optimizer_of(job)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    has_float16 = job.precision == torch.float16 and DEVICE == "cuda"
    run = L.Trainer(
        devices=1,
        max_epochs=1,
        precision="16-mixed" if has_float16 else "bf16-mixed",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    stopwatch.start()
    run.fit(Module(), loader_of(job, data))


LOOPS = {
    each.__name__: each for each in (plain, counting, own_batches, trainer, accumulating, lightning)
}


@torch.no_grad()
def held_out_loss(job: Job, samples: Subset) -> float:
    model = job.model.to(DEVICE).eval()
    losses = []
    for batch in DataLoader(samples, job.batch):
        with torch.autocast(DEVICE, job.precision):
            losses.append(model(**{name: value.to(DEVICE) for name, value in batch.items()}).loss)
    return torch.stack(losses).float().mean().item()


def checksum_of(model: nn.Module) -> int:
    trained = (p.detach().float() for p in model.parameters() if p.requires_grad)
    sums = torch.stack([p.view(torch.int32).sum() for p in trained])
    return zlib.crc32(sums.cpu().numpy())


def train(job: Job) -> None:
    job.model.to(DEVICE).train()
    pace.watch_blocks(job, options.paced)
    data = StackDataset(**job.data)
    held = min(len(data) // 8, (2 if IS_TINY else HELD_OUT_BATCHES) * job.batch)
    generator = torch.Generator().manual_seed(2)
    data, held_out = random_split(data, [len(data) - held, held], generator)
    LOOPS[options.loop](job, data)
    peak_bytes = torch.cuda.max_memory_allocated()
    loss = held_out_loss(job, held_out)
    report = stopwatch.report._replace(
        loss=loss, checksum=checksum_of(job.model), peak_bytes=peak_bytes
    )
    protocol.write(Path(protocol.REPORT), report)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("loop", choices=LOOPS)
    parser.add_argument("steps", type=int)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--baseline", choices=baselines.NAMES)
    parser.add_argument("--paced", action="store_true", help="slows the card down; see pace.py")
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--unattended", action="store_true", help="waits for no order")
    options = parser.parse_args()
    torch.manual_seed(options.seed)
    chosen = MODELS[options.model](options.data)
    stopwatch = Stopwatch(chosen.batch)
    train(chosen)
