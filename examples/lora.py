"""LoRA with TRL's SFTTrainer on two machines; docs/python/groups.md has the commands.

Start it again after a stop, and it resumes.
"""

import argparse
import os
from pydoc_data.topics import topics

import torch
from datasets import Dataset
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, set_seed
from trl import SFTConfig, SFTTrainer

import thinwire as tw
from thinwire.huggingface import ThinwireCallback, last_checkpoint

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--bucket", help="a folder or a URL that both machines reach")
parser.add_argument("--hub", help="host:port; its token is read from HUB_TOKEN")
parser.add_argument("--authority", help="the hub's certificate, or its issuer's")
parser.add_argument("--rank", type=int, default=0, help="with a bucket or a hub: 0 or 1")
given = parser.parse_args()

group, method = None, tw.isoloco(H="auto")  # Under torchrun: its process group.
if given.bucket:
    group, method = tw.Bucket(given.bucket, rank=given.rank, N=2), tw.isoloco(H=8)
if given.hub:
    name, token = f"machine-{given.rank}", os.environ.get("HUB_TOKEN")
    group = tw.HubGroup(given.hub, worker=name, token=token, authority=given.authority)
    method = tw.qsparse_local_sgd(H=8)  # A hub does not run isoloco.

set_seed(0)  # Both machines make the same adapters, so not even those are sent at the start.
lora = LoraConfig(r=8, task_type="CAUSAL_LM")
model = get_peft_model(AutoModelForCausalLM.from_pretrained(given.model), lora)
texts = sorted({p for text in topics.values() for p in text.split("\n\n") if len(p) > 200})
data = Dataset.from_dict({"text": texts}).train_test_split(test_size=16, seed=0)

out, gpu = f"lora-{given.rank}", torch.cuda.is_available()
args = SFTConfig(
    out, max_steps=given.steps, learning_rate=1e-3, max_length=128, logging_steps=40,
    eval_strategy="steps", eval_steps=40, save_steps=40, save_total_limit=2,
    save_on_each_node=True, use_cpu=not gpu, bf16=gpu, report_to=[],
)  # fmt: skip
rounds = ThinwireCallback(group=group, **method)
trainer = SFTTrainer(
    model, args, train_dataset=data["train"], eval_dataset=data["test"], callbacks=[rounds]
)
trainer.train(resume_from_checkpoint=last_checkpoint(out))
trainer.save_model(f"{out}/adapter")

if trainer.is_world_process_zero():  # Whoever loads it needs no thinwire.
    base = AutoModelForCausalLM.from_pretrained(given.model)
    print("loaded", PeftModel.from_pretrained(base, f"{out}/adapter").active_adapters)
