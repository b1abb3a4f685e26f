"""A pretrained distilgpt2 learns how Python's documentation is written, in Hugging Face's Trainer.

    torchrun --nproc-per-node 4 recipes/finetune/finetune.py --method thinwire

From DDP to thinwire the trainer's list of callbacks changes. AdamW's settings are tuned, too.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from pathlib import Path
from pydoc_data.topics import topics
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed as dist
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

import thinwire as tw
from thinwire.algorithm.compress import compressor_of
from thinwire.base.busiest import ddp_link
from thinwire.huggingface import ThinwireCallback

MODEL = "distilbert/distilgpt2"
CONTEXT = 128
"""Tokens of a window; each worker learns one in a step."""
HELD_OUT, JUDGED = 8, 48
"""One topic in so many is kept to judge by, and so many windows of those."""
COMPRESSOR = compressor_of({
    # The embedding is half of the model, and few of its rows matter.
    "*wte*": tw.TopK(density=0.05) >> tw.TwoLevel(),
    "*": tw.TwoLevel(bucket=768),
})  # fmt: skip
METHOD = tw.qsparse_local_sgd(8, COMPRESSOR, tw.Server(downlink=COMPRESSOR))
USUAL = {"learning_rate": 2e-4}
NO_MOMENTUM = {"learning_rate": 3e-4, "adam_beta1": 0.0}
METHODS = {
    "thinwire": (METHOD, NO_MOMENTUM),
    "default": (tw.qsparse_local_sgd(), USUAL),
    "default-no-momentum": (tw.qsparse_local_sgd(), NO_MOMENTUM),
    "isoloco": (tw.isoloco(), USUAL),
    "short-first-rounds": (tw.qsparse_local_sgd(((0, 2), (2, 4), (3, 8))), NO_MOMENTUM),
    "ddp": (None, USUAL),
    "ddp-no-momentum": (None, NO_MOMENTUM),
}
"""The settings of the rounds, and those of AdamW."""


def windows(tokenizer: Any, judged: bool) -> list[dict[str, torch.Tensor]]:
    """Returns the documentation in windows of tokens: what is learned, or what judges."""
    texts = [text for _, text in sorted(topics.items())]
    kept = [text for n, text in enumerate(texts) if (n % HELD_OUT == 0) == judged]
    tokens = torch.tensor(tokenizer("\n".join(kept), verbose=False)["input_ids"])
    pieces = [piece for piece in tokens.split(CONTEXT) if len(piece) == CONTEXT]
    return [{"input_ids": piece, "labels": piece} for piece in pieces]


class Measured(TrainerCallback):
    """Counts the seconds of training, and the bytes that go over loopback meanwhile."""

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        if dist.is_initialized():
            dist.barrier()  # until then the wrapper may still be sending the model to some rank
        self._began = time.perf_counter(), loopback()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        if dist.is_initialized():
            dist.barrier()
        began, before = self._began
        self.seconds, self.sent = time.perf_counter() - began, loopback() - before


def loopback() -> int:
    """Returns the bytes that have gone over the loopback interface, where Linux counts them."""
    counts = Path("/proc/net/dev")
    lines = counts.read_text().splitlines() if counts.is_file() else []
    return next((int(line.split(":")[1].split()[0]) for line in lines if "lo:" in line), 0)


def busiest(own: int) -> int:
    """Returns the most bytes on any worker's link, given those on this one's."""
    if not dist.is_initialized():
        return own
    links = [0] * dist.get_world_size()
    dist.all_gather_object(links, own)
    return max(links)


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--method", choices=METHODS, default="thinwire")
    p.add_argument("--seed", type=int, default=0, help="of the order of the text")
    p.add_argument("--steps", type=int, default=48, help="local steps")
    p.add_argument("--lr", type=float, help="by default the method's")
    p.add_argument("--out", type=Path, help="file that gets a line of JSON")
    c = p.parse_args()
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    measured = Measured()
    rounds, adamw = METHODS[c.method]
    adamw = adamw if c.lr is None else {**adamw, "learning_rate": c.lr}
    thin = ThinwireCallback(**rounds) if rounds else None
    callbacks = [measured, thin] if thin else [measured]
    with TemporaryDirectory() as folder:
        args = TrainingArguments(
            folder, max_steps=c.steps, per_device_train_batch_size=1, per_device_eval_batch_size=8,
            warmup_steps=4, seed=c.seed, logging_steps=8, save_strategy="no",
            report_to=[], disable_tqdm=True, use_cpu=not torch.cuda.is_available(), **adamw,
        )  # fmt: skip
        trainer = Trainer(
            model, args, train_dataset=windows(tokenizer, judged=False),
            eval_dataset=windows(tokenizer, judged=True)[:JUDGED], callbacks=callbacks,
        )  # fmt: skip
        trainer.train()
        d = sum(p.numel() for p in model.parameters())
        link = busiest(thin.rounds.stats.link) if thin else ddp_link(d, args.world_size, c.steps)
        loss = trainer.evaluate()["eval_loss"]
    if trainer.is_world_process_zero():
        found = {
            "method": c.method, "workers": args.world_size, "seed": c.seed, "steps": c.steps,
            "perplexity": math.exp(loss), "seconds": measured.seconds, "bytes": measured.sent,
            "busiest_link": link,
        }  # fmt: skip
        print(json.dumps(found))
        if c.out is not None:
            with c.out.open("a", encoding="utf-8") as lines:
                lines.write(json.dumps(found) + "\n")


if __name__ == "__main__":
    main()
