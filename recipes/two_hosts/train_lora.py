"""Fine-tunes adapters with TRL's SFTTrainer on Python's documentation. Start it on two machines.

    torchrun --nnodes 2 --node-rank 0 --master-addr HOST0 --master-port 29500 train_lora.py
    torchrun --nnodes 2 --node-rank 1 --master-addr HOST0 --master-port 29500 train_lora.py

`--method ddp` runs the same trainer without thinwire's callback.
"""

import argparse
from pydoc_data.topics import topics
from tempfile import TemporaryDirectory

import torch
from datasets import Dataset, disable_progress_bars
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    PrinterCallback,
    TrainerCallback,
    set_seed,
)
from trl import SFTConfig, SFTTrainer

import thinwire as tw
from thinwire.huggingface import ThinwireCallback

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--method", choices=("thinwire", "ddp"), default="thinwire")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="name, or folder")
parser.add_argument("--steps", type=int, default=48, help="steps of each worker")
parser.add_argument("--tokens", type=int, default=64, help="tokens a worker learns in a step")
parser.add_argument("--lr", type=float, default=1e-3, help="the highest learning rate of AdamW")
given = parser.parse_args()

disable_progress_bars()
# Topics repeat each other's paragraphs; a repeated one would be both learned and held out.
paragraphs = dict.fromkeys(p for _, text in sorted(topics.items()) for p in text.split("\n\n"))
tokenizer = AutoTokenizer.from_pretrained(given.model)
tokens = torch.tensor(tokenizer("\n\n".join(paragraphs), verbose=False)["input_ids"])
windows = Dataset.from_dict({"input_ids": tokens.unfold(0, given.tokens, given.tokens).tolist()})
data = windows.train_test_split(test_size=24, seed=0)

set_seed(0)  # Both hosts make the same adapters.
base = AutoModelForCausalLM.from_pretrained(given.model, dtype=torch.float32)
model = get_peft_model(base, LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM"))
print(f"parameters: {model.num_parameters()}")
print(f"trained parameters: {model.num_parameters(only_trainable=True)}")


class Steps(TrainerCallback):
    """Prints a line before the steps of each round."""

    def on_step_begin(self, args, state, control, **_):
        if state.global_step % 8 == 0:
            print(f"before step {state.global_step + 1}: 0")


with TemporaryDirectory() as folder:
    args = SFTConfig(
        folder, max_steps=given.steps, learning_rate=given.lr, warmup_steps=4, use_cpu=True,
        per_device_train_batch_size=1, per_device_eval_batch_size=4, bf16=False,
        activation_checkpointing=False, logging_steps=given.steps, save_strategy="no",
        report_to=[], disable_tqdm=True, eval_on_start=True,
    )  # fmt: skip
    rounds = [ThinwireCallback(**tw.qsparse_local_sgd(H=8))] if given.method == "thinwire" else []
    trainer = SFTTrainer(
        model, args, train_dataset=data["train"], eval_dataset=data["test"],
        processing_class=tokenizer, callbacks=[*rounds, Steps()],
    )  # fmt: skip
    trainer.remove_callback(PrinterCallback)
    # Not evaluate() before train(): the trainer would then never wrap the model in DDP.
    trainer.train()
    print(f"held-out loss before: {trainer.state.log_history[0]['eval_loss']:.4f}")
    if rounds:
        print(f"megabytes in the log: {trainer.state.log_history[-1]['link_megabytes']}")
    print(f"held-out loss after: {trainer.evaluate()['eval_loss']:.4f}")
