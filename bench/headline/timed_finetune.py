"""Runs examples/finetune.py, and writes when it took its first step and when it had saved."""

import hashlib
import json
import time
from pathlib import Path

from transformers import TrainerCallback

from bench.headline import ddp_options
from examples.finetune import make_trainer, parser
from recipes.gpt.gpt_muon import MuonAndAdamW


class FirstStep(TrainerCallback):
    """Notes when the first step begins."""

    began = 0.0

    def on_step_begin(self, *_, **__):
        self.began = self.began or time.time()


parser.add_argument("--muon", action="store_true")
ddp_options.add_options(parser)
parser.add_argument("--each-step", action="store_true", help="writes the loss of each")
given = parser.parse_args()
ddp_options.apply_options(given)
trainer = make_trainer(given)
trainer.args.max_steps = given.samples // (given.accumulation * trainer.args.world_size)
if given.each_step:
    trainer.args.logging_steps = 1
if given.muon:
    adapters = {"params": [p for p in trainer.model.parameters() if p.requires_grad], "muon": True}
    trainer.optimizer = MuonAndAdamW([adapters], lr=3e-3, weight_decay=0.0)
first_step = FirstStep()
trainer.add_callback(first_step)
trainer.train()
trainer.save_model("adapter")
found = {"began": first_step.began, "saved": time.time(), "loss": trainer.evaluate()["eval_loss"]}
if given.each_step:
    found["losses"] = [each["loss"] for each in trainer.state.log_history if "loss" in each]
file = Path("adapter/adapter_model.safetensors")
if file.exists():
    found["model"] = hashlib.sha256(file.read_bytes()).hexdigest()
Path("found.json").write_text(json.dumps(found))
