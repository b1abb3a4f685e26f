"""The script that overhead.py times. It knows nothing of thinwire, and writes times.json."""

from __future__ import annotations

import json
import os
import time
from itertools import pairwise, takewhile
from operator import truediv
from pathlib import Path
from statistics import mean, median

import psutil
import torch
import transformers

SHAPES = {"launches": (200, 1, 8), "full": (96, 16, 24), "small": (400, 6, 64)}
"""The steps, the batch size and the tokens of a sample."""


def model_of(job: str) -> torch.nn.Module:
    if job == "full":
        name = "sentence-transformers/all-MiniLM-L6-v2"
        return transformers.AutoModelForSequenceClassification.from_pretrained(name)
    width, layers = (128, 4) if job == "small" else (48, 32)
    config = transformers.LlamaConfig(
        vocab_size=64, hidden_size=width, intermediate_size=8 * width // 3,
        num_hidden_layers=layers, num_attention_heads=2,
    )  # fmt: skip
    model = transformers.LlamaForCausalLM(config)
    if job == "small":
        return model
    import peft

    adapters = peft.LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")
    return peft.get_peft_model(model, adapters)


def launcher_seconds() -> float:
    """Returns the processor time of the processes between the benchmark and this one."""
    benchmark = int(os.environ["BENCHMARK_PID"])
    between = takewhile(lambda each: each.pid != benchmark, psutil.Process().parents())
    return sum(sum(each.cpu_times()[:2]) for each in between)


def main(job: str) -> None:
    transformers.set_seed(0)
    steps, batch, length = SHAPES[job]
    rows = torch.randint(30000 if job == "full" else 64, (2 * steps * batch, length))
    data = [{"input_ids": row, "labels": row[0] % 2 if job == "full" else row} for row in rows]
    model = model_of(job)
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, 1e-4, fused=True)
    clocks = []
    losses = []
    launcher = []
    forwards = []

    def read_clocks(*_: object) -> None:
        if not clocks:
            launcher.append(launcher_seconds())
        clocks.append((time.monotonic(), time.process_time()))

    def forward_ends(_: object, __: object, output: transformers.utils.ModelOutput) -> None:
        forwards.append(time.monotonic() - clocks[-1][0])
        losses.append(output.loss.item())

    model.register_forward_pre_hook(read_clocks)
    model.register_forward_hook(forward_ends)
    if job == "small":
        loader = torch.utils.data.DataLoader(data, batch, shuffle=True)
        for _, inputs in zip(range(steps), loader, strict=False):
            model(**inputs).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    else:
        arguments = transformers.TrainingArguments(
            "out", per_device_train_batch_size=batch, max_steps=steps, save_strategy="no",
            use_cpu=True, report_to=[], disable_tqdm=True,
        )  # fmt: skip
        transformers.Trainer(
            model, arguments, train_dataset=data, optimizers=(optimizer, None)
        ).train()
    torch.save(model.state_dict(), "model.pt")
    read_clocks()

    start, *walls, end = (b[0] - a[0] for a, b in pairwise(clocks))
    _, *busy, _ = (b[1] - a[1] for a, b in pairwise(clocks))
    # The host's speed varies within a run, so each step is judged by its own forward pass.
    passes = forwards[1:-1]
    in_steps = sum(passes) * median(map(truediv, busy, passes))
    times = {
        "run": start + sum(walls) + end,
        "step": median(walls),
        "forward": median(forwards),
        "step_in_forwards": median(map(truediv, walls, passes)),
        "steps": in_steps,
        "rounds": sum(busy) - in_steps,
        "waiting": sum(walls) - sum(busy),
        "start": start,
        "end": end,
        "launcher": launcher_seconds() - launcher[0],
        "loss": mean(losses[-steps // 4 :]),
    }
    Path("times.json").write_text(json.dumps(times))
