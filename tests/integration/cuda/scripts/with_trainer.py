"""Hugging Face's `Trainer` with DDP, FSDP2 or ZeRO-3, which evaluates, saves and resumes."""

from __future__ import annotations

import torch
from common import BATCH, RANK, STEPS, WORDS, digest, parser, pause, report
from safetensors.torch import load_file
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

ZERO3 = {
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_clipping": "auto",
    "bf16": {"enabled": "auto"},
    "zero_optimization": {
        "stage": 3,
        "reduce_bucket_size": 4096,
        "stage3_param_persistence_threshold": 256,
        "stage3_gather_16bit_weights_on_model_save": True,
    },
}
WAYS = {
    "ddp": {"ddp_find_unused_parameters": False},
    "fsdp2": {"fsdp": True, "fsdp_config": {"version": 2}},
    "zero3": {"deepspeed": ZERO3},
}

options = parser()
options.add_argument("way", choices=WAYS)
args = options.parse_args()


class Pause(TrainerCallback):
    def on_step_end(self, _, state, control, **__):
        if state.global_step == args.pause_at:
            pause(args.out)


settings = TrainingArguments(
    str(args.out), max_steps=STEPS, per_device_train_batch_size=BATCH, learning_rate=0.02,
    bf16=True, eval_strategy="steps", eval_steps=10, save_steps=14, logging_steps=4,
    report_to=[], disable_tqdm=True, **WAYS[args.way],
)  # fmt: skip
torch.manual_seed(0)
shape = LlamaConfig(
    vocab_size=WORDS, hidden_size=32, intermediate_size=48, num_hidden_layers=1,
    num_attention_heads=2, tie_word_embeddings=True,
)  # fmt: skip
# Each text counts upwards from some word.
texts = [(first + torch.arange(6)) % WORDS for first in range(4096)]
data = [{"input_ids": text, "labels": text} for text in texts]
trainer = Trainer(LlamaForCausalLM(shape), settings, None, data, data[:16], callbacks=[Pause()])
trainer.train(resume_from_checkpoint=args.resume)
trainer.save_model(str(args.out / "model"))
trainer.accelerator.wait_for_everyone()

first = trainer.state.log_history[0]["loss"]
scores = [first, trainer.evaluate()["eval_loss"]]
is_whole = args.way == "ddp"
state = trainer.model.state_dict() if is_whole else load_file(args.out / "model/model.safetensors")
report(args.out, RANK, scores=scores, model=digest(state))
trainer.accelerator.end_training()
