"""The script that overhead.py times. It knows nothing of thinwire, and writes times.json."""

from __future__ import annotations

import json
import os
import time
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from statistics import mean, median, quantiles

import psutil
import torch
import transformers

SHAPES = {"launches": (200, 1, 8), "full": (96, 16, 24), "small": (400, 6, 64)}
"""The steps, the batch size and the tokens of a sample."""
LOOP = 20_000
"""The iterations of the fixed loop, which take about a millisecond."""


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


@dataclass
class Step:
    """The seconds of one step, from its forward pass to the next.

    Args:
        loop: of the fixed loop before it.
        passes: for which its own thread has computed the forward and the backward pass.
        busy: for which any thread has computed.
        whole: on the clock.
    """

    loop: float
    passes: float = 0.0
    busy: float = 0.0
    whole: float = 0.0


class Timer:
    """Times a model's steps by hooks, which lie inside all of thinwire's."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.steps: list[Step] = []
        self.losses: list[float] = []
        self.launcher = 0.0
        model.register_forward_pre_hook(self._step_begins)
        model.register_forward_hook(self._forward_ends)

    def step_ends(self) -> None:
        self.steps[-1].whole += time.monotonic()
        self.steps[-1].busy += time.process_time()

    def _step_begins(self, *_: object) -> None:
        if self.steps:
            self.step_ends()
        else:
            self.launcher = launcher_seconds()
        began = time.thread_time()
        sum(n * n for n in range(LOOP))
        loop = time.thread_time() - began
        self.steps.append(Step(loop, busy=-time.process_time(), whole=-time.monotonic()))
        self._pass_begins()

    def _pass_begins(self) -> None:
        self.steps[-1].passes -= time.thread_time()

    def _pass_ends(self) -> None:
        self.steps[-1].passes += time.thread_time()

    def _forward_ends(self, _: object, __: object, output: transformers.utils.ModelOutput) -> None:
        self._pass_ends()
        self.losses.append(output.loss.tolist())
        output.loss.register_hook(self._backward_begins)

    def _backward_begins(self, _: object) -> None:
        self._pass_begins()
        torch.autograd.Variable._execution_engine.queue_callback(self._pass_ends)

    def figures(self) -> dict[str, float]:
        """Returns the run's times; those of steps are in units of their own passes."""
        first, *steps, last = self.steps
        passes = sum(each.passes for each in steps)
        quick, usual, slow = quantiles((each.loop for each in steps), n=10)[::4]
        return {
            "run": sum(each.whole for each in self.steps),
            "passes": passes / len(steps),
            "with_rounds": sum(each.whole for each in steps) / passes,
            "without_round": median(each.whole / each.passes for each in steps),
            "waiting": sum(each.whole - each.busy for each in steps) / passes,
            "steps": len(steps),
            "start": first.whole,
            "end": last.whole,
            "quick_loop": quick,
            "loop": usual,
            "slow_loop": slow,
            "launcher": launcher_seconds() - self.launcher,
            "loss": mean(self.losses[-len(steps) // 4 :]),
        }


def main(job: str) -> None:
    transformers.set_seed(0)
    steps, batch, length = SHAPES[job]
    rows = torch.randint(30000 if job == "full" else 64, (2 * steps * batch, length))
    data = [{"input_ids": row, "labels": row[0] % 2 if job == "full" else row} for row in rows]
    model = model_of(job)
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, 1e-4, fused=True)
    timer = Timer(model)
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
    timer.step_ends()
    Path("times.json").write_text(json.dumps(timer.figures()))
