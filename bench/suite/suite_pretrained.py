"""A model that others have pretrained: EleutherAI's Pythia-14m learns Python's documentation.

It needs `transformers`, and downloads the model. What it forgets is measured on the text of this
project's licence, on which it does not train.
"""

from __future__ import annotations

import copy
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn

from bench.suite.suite_tasks import Batch, Task

NAME, WINDOW = "EleutherAI/pythia-14m", 17
LICENCE = Path(__file__).parents[2] / "LICENSE"


@cache
def loaded() -> tuple[nn.Module, dict[str, Tensor]]:
    """Returns the model, with its vocabulary cut to the tokens in use, and windows of the texts."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    # Some paragraphs stand under several topics, and would be in the held-out part, too.
    manual = " ".join(dict.fromkeys(p for text in topics.values() for p in text.split("\n\n")))
    texts = [" ".join(text.split()) for text in (manual, LICENCE.read_text(encoding="utf-8"))]
    tokens = AutoTokenizer.from_pretrained(NAME)(texts)["input_ids"]
    used, ids = torch.tensor(tokens[0] + tokens[1]).unique(return_inverse=True)
    new, other = (part.unfold(0, WINDOW, WINDOW) for part in ids.split([*map(len, tokens)]))
    model = AutoModelForCausalLM.from_pretrained(NAME, dtype=torch.float32)
    for table in (model.get_input_embeddings(), model.get_output_embeddings()):
        table.weight = nn.Parameter(table.weight[used].detach())
    held = torch.arange(len(new)) // 16 % 16 == 5
    return model, {"train": new[~held], "loss": new[held], "other_text": other}


def pythia() -> Task:
    """Returns the task of fine-tuning it for 128 steps of 16 windows."""

    def batch(draws: torch.Generator) -> Batch:
        train = loaded()[1]["train"]
        windows = train[torch.randint(len(train), (16,), generator=draws)]
        return windows[:, :-1], windows[:, 1:]

    def loss(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        logits = model(x, use_cache=False).logits
        return nn.functional.cross_entropy(logits.flatten(0, 1), y.flatten())

    @torch.no_grad()
    def score(model: nn.Module) -> dict[str, float]:
        texts = {name: x for name, x in loaded()[1].items() if name != "train"}
        return {name: float(loss(model, x[:, :-1], x[:, 1:])) for name, x in texts.items()}

    return Task(
        model=lambda _: copy.deepcopy(loaded()[0]),
        optimizer=lambda m: torch.optim.AdamW(m.parameters(), 2e-4, weight_decay=0, fused=True),
        batch=batch,
        loss=loss,
        score=score,
        steps=128,
    )
