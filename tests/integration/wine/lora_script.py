"""An ordinary fine-tuning with LoRA: python lora_script.py MODEL. It reads text.txt."""

import sys

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

torch.manual_seed(0)
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
base = AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32)
adapters = LoraConfig(
    task_type="CAUSAL_LM", target_modules="all-linear", init_lora_weights="gaussian"
)
model = get_peft_model(base, adapters)

with open("text.txt") as file:
    tokens = torch.tensor(tokenizer(file.read())["input_ids"])
rows = tokens[: len(tokens) // 16 * 16].view(-1, 16)
arguments = TrainingArguments(
    "out", max_steps=200, per_device_train_batch_size=4, learning_rate=1e-3, logging_steps=100,
    save_strategy="no", report_to="none", disable_tqdm=True, use_cpu=True,
)  # fmt: skip
trainer = Trainer(model, arguments, train_dataset=[{"input_ids": x, "labels": x} for x in rows])
trainer.train()
trainer.save_model("saved")
