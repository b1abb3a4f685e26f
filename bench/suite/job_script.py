"""One of the suite's jobs as a user's script, which real_jobs.py runs behind `thinwire run`."""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Subset, TensorDataset

from bench.suite.job_data import HELD_OUT
from bench.suite.jobs import jobs, score
from bench.suite.non_iid_jobs import non_iid_jobs


class ForTrainer(torch.nn.Module):
    """Takes and returns what Hugging Face's Trainer expects."""

    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, rows):
        return {"loss": self.model(*rows)}


def in_a_loop(job, model, data, batch):
    loader = DataLoader(data, batch, shuffle=True)
    optimizer = job.optimizer(model.parameters())
    steps = job.epochs * len(loader)
    scheduler = job.schedule(optimizer, steps) if job.schedule else None
    for _ in range(job.epochs):
        for rows in loader:
            optimizer.zero_grad()
            model(*rows).backward()
            optimizer.step()
            if scheduler is not None:
                scheduler.step()
    return steps


def in_a_trainer(job, model, data, batch, accumulation):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out", per_device_train_batch_size=batch, gradient_accumulation_steps=accumulation,
        num_train_epochs=job.epochs, learning_rate=job.optimizer.keywords["lr"], use_cpu=True,
        save_strategy="no", report_to=[], disable_tqdm=True, remove_unused_columns=False,
    )  # fmt: skip

    def collate(rows):
        return {"rows": torch.utils.data.default_collate(rows)}

    return Trainer(ForTrainer(model), arguments, collate, data).train().global_step


def main():
    p = argparse.ArgumentParser(description=__doc__)
    p.add_argument("job")
    p.add_argument("mnist", type=Path)
    p.add_argument("cifar", type=Path)
    p.add_argument("batch", type=int)
    p.add_argument("accumulation", type=int, help="above 0, the job runs in a Trainer")
    asked = p.parse_args()
    job = (jobs(asked.mnist) | non_iid_jobs(asked.mnist, asked.cifar))[asked.job]
    rows = job.data(job.batch * job.batches + HELD_OUT)
    data = TensorDataset(*(column[:-HELD_OUT] for column in rows))
    if job.shards is not None:
        shard, shards = map(int, os.environ["SHARD"].split("/"))
        data = Subset(data, job.shards(data.tensors[-1], shards)[shard].tolist())
    torch.manual_seed(0)
    model = wrapped = job.model()
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
    if asked.accumulation:
        steps = in_a_trainer(job, model, data, asked.batch, asked.accumulation)
    else:
        steps = in_a_loop(job, wrapped, data, asked.batch)
    saved = job.model()
    saved.load_state_dict(model.state_dict())
    print("result", steps, score(saved, rows), flush=True)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
