"""A `Trainer` evaluates twice while it trains, and once after that: python SCRIPT STYLE OUT.

Its last line has the batches that it has computed in each evaluation, and then their metrics.
"""

import json
import os
import sys
import time
import zlib

import torch
import transformers as hf
from torch import nn

style, out = sys.argv[1:3]
batches = [0]
metrics = []
seen = []


class Classifier(nn.Linear):
    def forward(self, x, labels):
        if not self.training:
            batches[-1] += 1
            time.sleep(0.02)
            if (style, out, batches[1:]) == ("dies", "machine-1", [9]):
                os._exit(1)
        logits = super().forward(x)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


class Own(hf.Trainer):
    def compute_loss(self, *args, **kwargs):
        return super().compute_loss(*args, **kwargs)


class Notes(hf.TrainerCallback):
    def on_evaluate(self, *_, **given):
        metrics.append([given["metrics"][name] for name in ("eval_loss", "eval_order")])
        batches.append(0)


def order(found, compute_result=True):
    seen.extend([found.predictions.tolist(), found.label_ids.tolist()])
    return {"order": zlib.crc32(repr(seen).encode())} if compute_result else None


torch.manual_seed(0)
rows = [{"x": x, "labels": x[:4].argmax()} for x in torch.randn(36 * 8 + 3, 16)]
arguments = hf.TrainingArguments(
    f"{out}-output", per_device_train_batch_size=30, learning_rate=0.0, num_train_epochs=2,
    eval_strategy="epoch", save_strategy="no", batch_eval_metrics=style == "batch_metrics",
    use_cpu=True, report_to=[], disable_tqdm=True,
)  # fmt: skip
trainer = (Own if style == "overrides" else hf.Trainer)(
    Classifier(16, 4), arguments, train_dataset=rows, eval_dataset=rows, compute_metrics=order,
    callbacks=[Notes()], preprocess_logits_for_metrics=lambda logits, _: logits.argmax(1),
)  # fmt: skip
trainer.train()
trainer.evaluate()
print(json.dumps([batches[:-1], *metrics]))
