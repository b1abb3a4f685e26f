"""Fine-tunes a pretrained GPT-2 on Python's documentation. Start it on each of two machines.

    torchrun --nnodes 2 --node-rank 0 --master-addr HOST0 --master-port 29500 train.py
    torchrun --nnodes 2 --node-rank 1 --master-addr HOST0 --master-port 29500 train.py

The three lines that thinwire needs are marked. `--method ddp` runs the same loop under DDP.
"""

import argparse
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

import thinwire as tw  # thinwire, line 1

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--method", choices=("thinwire", "ddp", "alone"), default="thinwire")
parser.add_argument("--model", default="openai-community/gpt2", help="name on the hub, or folder")
parser.add_argument("--steps", type=int, default=48, help="steps of each worker")
parser.add_argument("--tokens", type=int, default=128, help="tokens a worker learns in a step")
parser.add_argument("--lr", type=float, default=2e-4, help="the highest learning rate of AdamW")
parser.add_argument("--held-out", choices=("test", "validation"), default="test")
parser.add_argument("--windows", type=int, default=24, help="held-out windows to evaluate, to 24")
args = parser.parse_args()

dist.init_process_group("gloo")
rank, N = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank)

# Topics repeat each other's paragraphs; a repeated one would be both learned and held out.
paragraphs = dict.fromkeys(p for _, text in sorted(topics.items()) for p in text.split("\n\n"))
tokenizer = AutoTokenizer.from_pretrained(args.model)
tokens = torch.tensor(tokenizer("\n\n".join(paragraphs), verbose=False)["input_ids"])
windows = tokens.unfold(0, args.tokens, args.tokens)[:, None]
windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
held_out = (windows[:24] if args.held_out == "test" else windows[24:48])[: args.windows]
own = windows[48 + rank :: N]

model = module = AutoModelForCausalLM.from_pretrained(args.model)
print(f"parameters: {model.num_parameters()}")


@torch.no_grad()
def held_out_loss() -> float:
    module.eval()
    loss = sum(module(x, labels=x).loss.item() for x in held_out) / len(held_out)
    module.train()
    return loss


print(f"held-out loss before: {held_out_loss():.4f}")

optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, fused=True)
if args.method == "ddp":
    model = DistributedDataParallel(model)
if args.method == "thinwire":
    optimizer = tw.LocalSGD(model, optimizer, **tw.isoloco(H=8))  # thinwire, line 2
schedule = get_linear_schedule_with_warmup(optimizer, 4, args.steps)

for step in range(args.steps):
    x = own[step % len(own)]
    optimizer.zero_grad()
    loss = model(x, labels=x).loss
    loss.backward()
    optimizer.step()
    schedule.step()
    print(f"loss in step {step + 1}: {loss.item():.4f}")
if args.method == "thinwire":
    optimizer.finish()  # thinwire, line 3

print(f"held-out loss after: {held_out_loss():.4f}")
dist.destroy_process_group()
