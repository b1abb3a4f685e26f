"""Fine-tunes all weights of SmolLM2-135M on GSM8K, and writes its peak memory and held-out loss.

    python full_script.py TEXT_FOLDER OUT_FILE SEED

It is an ordinary script. Under torchrun, it splits each batch with DDP.
"""

import json
import os
import resource
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import transformers as hf
from torch.utils.data import DataLoader

MODEL = "HuggingFaceTB/SmolLM2-135M"
STEPS, BATCH, LENGTH, HELD_OUT = 32, 4, 48, 48

text, out, seed = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])
torch.manual_seed(seed)
lines = (text / "gsm8k/train.jsonl").read_text().splitlines()[:1000]
tokens = hf.AutoTokenizer.from_pretrained(MODEL)(
    [" ".join(json.loads(line).values()) for line in lines]
)["input_ids"]
rows = torch.tensor([row[:LENGTH] for row in tokens if len(row) >= LENGTH])
held_out, rows = rows[:HELD_OUT], rows[HELD_OUT:]
rows = rows[torch.randperm(len(rows))[: STEPS * BATCH]]

model = trained = hf.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32).train()
rank, ranks = 0, 1
if "TORCHELASTIC_RUN_ID" in os.environ:
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    trained = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)
for step, batch in enumerate(
    DataLoader(rows, BATCH // ranks, sampler=range(rank, len(rows), ranks))
):
    trained(batch, labels=batch, use_cache=False).loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    schedule.step()
    optimizer.zero_grad()
    print(f"step {step + 1}", flush=True)

with torch.no_grad():
    losses = [model.eval()(part, labels=part).loss for part in held_out.split(BATCH)]
found = {
    "loss": round(float(sum(losses) / len(losses)), 4),
    "parameters": model.num_parameters(),
    "peak_bytes": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss,
}
if rank == 0:
    out.write_text(json.dumps(found))
if ranks > 1:
    dist.destroy_process_group()
