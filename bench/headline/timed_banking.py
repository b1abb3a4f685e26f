"""Fine-tunes an encoder for an epoch of Banking77, and writes its times and its scores."""

import argparse
import csv
import functools
import hashlib
import json
import os
import time
from pathlib import Path

import torch
import transformers as hf

from bench.headline import ddp_options

parser = argparse.ArgumentParser()
parser.add_argument("--model", required=True)
parser.add_argument("--data", type=Path, required=True, help="holds train.csv and test.csv")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--samples", type=int, help="of each file; by default all")
parser.add_argument("--steps", type=int, default=-1, help="by default those of an epoch")
parser.add_argument("--lr", type=float, default=2e-4)
parser.add_argument("--batch", type=int, default=32, help="the samples of a step on each rank")
parser.add_argument("--accumulation", type=int, default=1)
parser.add_argument("--frozen-embeddings", action="store_true")
parser.add_argument("--untrained", action="store_true", help="only score the model as it starts")
parser.add_argument(
    "--pace", type=float, nargs=2, default=(0, 0), help="a micro-batch's least seconds, by machine"
)
ddp_options.add_options(parser)
given = parser.parse_args()
ddp_options.apply_options(given)


class Start(hf.TrainerCallback):
    """Notes when the first step begins."""

    began = 0.0

    def on_step_begin(self, *_, **__):
        self.began = self.began or time.time()


def pace_passes(model: torch.nn.Module, seconds: float) -> None:
    """Lets each backward pass sleep until `seconds` have passed since its forward pass began."""
    forward = model.forward
    queue_callback = torch.autograd.Variable._execution_engine.queue_callback

    @functools.wraps(forward)
    def paced(*arguments, **named):
        end = time.time() + seconds
        outputs = forward(*arguments, **named)
        if outputs.loss.requires_grad:
            sleep = lambda: time.sleep(max(0, end - time.time()))  # noqa: E731
            outputs.loss.register_hook(lambda _: queue_callback(sleep))
        return outputs

    model.forward = paced


def rows_of(name: str) -> list[list[str]]:
    with (given.data / name).open(newline="", encoding="utf-8") as file:
        return list(csv.reader(file))[1:][: given.samples]


def scores_of(found: hf.EvalPrediction) -> dict[str, float]:
    # Under DDP, the `Trainer`'s own loss for this model is multiplied by the number of ranks.
    logits, labels = map(torch.from_numpy, (found.predictions, found.label_ids))
    return {
        "accuracy": (logits.argmax(1) == labels).float().mean().item(),
        "entropy": torch.nn.functional.cross_entropy(logits, labels).item(),
    }


hf.set_seed(given.seed)
parts = [rows_of("train.csv"), rows_of("test.csv")]
classes = sorted({name for rows in parts for _, name in rows})
tokenizer = hf.AutoTokenizer.from_pretrained(given.model)
train, test = (
    [
        {**tokenizer(text, truncation=True, max_length=64), "labels": classes.index(name)}
        for text, name in rows
    ]
    for rows in parts
)
model = hf.AutoModelForSequenceClassification.from_pretrained(given.model, num_labels=len(classes))
model.get_input_embeddings().requires_grad_(not given.frozen_embeddings)
arguments = hf.TrainingArguments(
    output_dir="out",
    num_train_epochs=1,
    max_steps=given.steps,
    ddp_find_unused_parameters=False,
    per_device_eval_batch_size=32,
    per_device_train_batch_size=given.batch // given.accumulation,
    gradient_accumulation_steps=given.accumulation,
    learning_rate=given.lr,
    warmup_steps=20,
    save_strategy="no",
    seed=given.seed,
    use_cpu=True,
    disable_tqdm=True,
    report_to=[],
)
collator = hf.DataCollatorWithPadding(tokenizer)
if pace := given.pace[int(os.environ.get("THINWIRE_MACHINE", "0")) % 2]:
    pace_passes(model, pace)
start = Start()
trainer = hf.Trainer(
    model, arguments, collator, train, test, compute_metrics=scores_of, callbacks=[start]
)
if not given.untrained:
    trainer.train()
trainer.save_model("model")
found = {"began": start.began, "saved": time.time()}
scores = trainer.evaluate()
found |= {"loss": scores["eval_entropy"], "accuracy": scores["eval_accuracy"]}
file = Path("model/model.safetensors")
if file.exists():
    found["model"] = hashlib.sha256(file.read_bytes()).hexdigest()
Path("found.json").write_text(json.dumps(found))
