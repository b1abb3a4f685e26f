"""Fine-tunes a pretrained language model on Python's documentation, with Hugging Face's Trainer.

slow_link.py runs it. It knows nothing of thinwire; a callback stretches steps to STEP_SECONDS.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

TOKENS, HELD_OUT = 64, 48
WINDOWS = int(sys.argv[2])
FOUND = Path(os.environ["FOUND"])


class AsOnACard(TrainerCallback):
    """Waits between a step's passes and its optimizer, so that no wait hides a round's work."""

    began = due = 0.0

    def on_step_begin(self, *_, **__):
        self.began = self.began or time.monotonic()
        self.due = time.monotonic() + float(os.environ["STEP_SECONDS"])

    def on_pre_optimizer_step(self, *_, **__):
        time.sleep(max(0.0, self.due - time.monotonic()))


# Topics repeat each other's paragraphs; a repeated one would be both learned and held out.
paragraphs = dict.fromkeys(p for _, text in sorted(topics.items()) for p in text.split("\n\n"))
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
tokens = torch.tensor(tokenizer("\n\n".join(paragraphs), verbose=False)["input_ids"])
windows = tokens.unfold(0, TOKENS, TOKENS)
windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
rows = [{"input_ids": window, "labels": window} for window in windows[: HELD_OUT + WINDOWS]]

model, card = AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32), AsOnACard()
arguments = TrainingArguments(
    f"{FOUND}-out", per_device_train_batch_size=1, num_train_epochs=1, learning_rate=2e-4,
    warmup_steps=4, use_cpu=True, save_strategy="no", report_to=[], disable_tqdm=True,
)  # fmt: skip
trainer = Trainer(model, arguments, None, rows[HELD_OUT:], rows[:HELD_OUT], callbacks=[card])
before = trainer.evaluate()["eval_loss"]
steps = trainer.train().global_step
trainer.save_model()
found = {"steps": steps, "seconds": time.monotonic() - card.began, "before": before}
saved = hashlib.sha256(b"".join(t.numpy().tobytes() for t in model.state_dict().values()))
found |= {"loss": trainer.evaluate()["eval_loss"], "model": saved.hexdigest()}
FOUND.write_text(json.dumps(found))
