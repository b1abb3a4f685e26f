"""A small GPT of Python's manual. Its loop has no loader, and accumulates by hand.

Run it alone, or after `thinwire run --listen 7077` and `THINWIRE_JOIN=... thinwire run`.
"""

from pydoc_data.topics import topics

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import thinwire as tw

STEPS, ACCUMULATION, MICRO_BATCH, CONTEXT, WIDTH = 100, 4, 8, 32, 32
tokens = torch.tensor(list("".join(topics.values()).encode()))
train = tokens[:-4096].unfold(0, CONTEXT + 1, 1)
validation = tokens[-4096:].unfold(0, CONTEXT + 1, CONTEXT).split(MICRO_BATCH)


class GPT(nn.Module):
    """Returns the loss of predicting each next byte."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(256, WIDTH)
        self.position = nn.Parameter(torch.zeros(CONTEXT, WIDTH))
        block = nn.TransformerEncoderLayer(WIDTH, 4, 128, 0.0, "gelu", batch_first=True, bias=False)
        self.blocks = nn.TransformerEncoder(block, 2, enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, rows):
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        x = self.blocks(self.embedding(rows[:, :-1]) + self.position, mask)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), rows[:, 1:].flatten())


torch.manual_seed(0)
model = GPT()
ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)

with tw.connect(model, optimizer, scheduler, ema) as run:
    for step in run.steps(STEPS):
        for starts in run.split(torch.randint(len(train), (ACCUMULATION, MICRO_BATCH))):
            (model(train[starts]) / ACCUMULATION).backward()
        run.all_reduce()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        ema.update_parameters(model)
        if step % 10 == 9:
            with torch.no_grad():
                loss = torch.stack(run.map(ema, validation)).mean()
            print(f"step {step}: held-out loss {loss:.4f}, machines: {run.machines}")

torch.save({"model": model.state_dict(), "ema": ema.module.state_dict()}, "gpt.pt")
