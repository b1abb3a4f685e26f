"""Recipes for one machine: pretrained models on real data, and a small GPT from scratch.

Each reports its held-out `loss`. A fine-tuning also reports `forgot`: how much worse the model has
become at the task of its pretraining. Vocabularies are cut to the tokens in use, to save time.

The folder `text` holds wikitext2/valid.txt, gsm8k/train.jsonl, banking77/train.csv and test.csv,
tinyshakespeare/input.txt, and instructions/instruction-data-with-preference.json.
"""

from __future__ import annotations

import copy
import csv
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers as hf
from PIL import Image
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, kl_div, logsigmoid
from torch.nn.utils.rnn import pad_sequence

PYTHIA = "EleutherAI/pythia-14m"
BERT = "google/bert_uncased_L-2_H-128_A-2"
RESNET = "microsoft/resnet-18"
Scores = dict[str, Tensor]


@dataclass(frozen=True)
class Recipe:
    """A training script for one machine, whose learning rate warms up and then falls linearly.

    Args:
        model: makes its model.
        optimizer: makes the optimizer of a model.
        rows: its training data.
        batch: the rows of a step.
        epochs: how many it trains.
        loss: of a model on some rows.
        score: judges the trained model.
        clip: the longest gradient; None for no limit.
        labels: the class of each row, if it has one.
        shards: given the labels and N, returns each machine's rows; None deals each batch.
    """

    model: Callable[[], nn.Module]
    optimizer: Callable[[nn.Module], torch.optim.Optimizer]
    rows: Sequence[Any]
    batch: int
    epochs: int
    loss: Callable[[nn.Module, Sequence[Any]], Tensor]
    score: Callable[[nn.Module], Scores]
    clip: float | None = 1.0
    labels: Tensor | None = None
    shards: Callable[[Tensor, int], list[Tensor]] | None = None


def trained(model: nn.Module) -> list[nn.Parameter]:
    return [p for p in model.parameters() if p.requires_grad]


def adamw(lr: float) -> Callable[[nn.Module], torch.optim.Optimizer]:
    return lambda model: torch.optim.AdamW(trained(model), lr, weight_decay=0.01, fused=True)


def padded(rows: Sequence[Tensor], value: int = 0) -> Tensor:
    return pad_sequence(list(rows), batch_first=True, padding_value=value)


def renumbered(rows: list[list[int]]) -> tuple[Tensor, Sequence[Tensor]]:
    """Returns the tokens in use, and the rows as indices into these."""
    used, ids = torch.tensor([token for row in rows for token in row]).unique(return_inverse=True)
    return used, ids.split([len(row) for row in rows])


def wikitext(text: Path) -> list[str]:
    lines = (text / "wikitext2/valid.txt").read_text().splitlines()
    return [line for line in lines if len(line) > 400 and "<unk>" not in line[:260]][:64]


def questions(text: Path) -> list[str]:
    lines = (text / "gsm8k/train.jsonl").read_text().splitlines()
    return [json.loads(line)["question"] for line in lines[:1000]]


def log_likelihoods(model: nn.Module, rows: Sequence[Tensor]) -> Tensor:
    """Returns that of each token but the first, (rows, tokens); 0 after a row's end."""
    logits = model(padded(rows)[:, :-1], use_cache=False).logits
    labels = padded(rows, -100)[:, 1:]
    return -cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="none").view_as(labels)


def token_loss(model: nn.Module, rows: Sequence[Tensor]) -> Tensor:
    return -log_likelihoods(model, rows).sum() / sum(len(row) - 1 for row in rows)


class Pythia:
    """Pythia-14m, and the first tokens of some texts as `rows`."""

    def __init__(self, text: Path, texts: list[str], length: int) -> None:
        tokenize = hf.AutoTokenizer.from_pretrained(PYTHIA)
        own = [row[:length] for row in tokenize(texts)["input_ids"]]
        other = [row[:48] for row in tokenize(wikitext(text))["input_ids"]]
        used, rows = renumbered(own + other)
        self.rows = rows[: len(own)]
        self._other = rows[len(own) :]
        self.base = hf.AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=torch.float32)
        for table in self.base.get_input_embeddings(), self.base.get_output_embeddings():
            table.weight = nn.Parameter(table.weight[used].detach())
        self._before = token_loss(self.base, self._other).item()

    def model(self, lora: int = 0) -> nn.Module:
        """Returns a copy, with adapters of this rank if it is not 0."""
        model = copy.deepcopy(self.base)
        if not lora:
            return model
        import peft

        config = peft.LoraConfig(r=lora, lora_alpha=lora, target_modules="all-linear")
        return peft.get_peft_model(model, config)

    def forgot(self, model: nn.Module) -> Tensor:
        """Returns the rise of the loss on WikiText-2."""
        return token_loss(model, self._other) - self._before


def sft(text: Path, lr: float, lora: int = 0) -> Recipe:
    """Three epochs of 800 questions of GSM8K."""
    pythia = Pythia(text, questions(text), 32)

    def score(model: nn.Module) -> Scores:
        return {"loss": token_loss(model, pythia.rows[800:]), "forgot": pythia.forgot(model)}

    model = partial(pythia.model, lora)
    return Recipe(model, adamw(lr), pythia.rows[:800], 8, 3, token_loss, score)


def dpo(text: Path) -> Recipe:
    """Two epochs of 800 pairs, at the low rate that keeps a model near its reference."""
    entries = json.loads((text / "instructions/instruction-data-with-preference.json").read_text())
    answers = [f"Answer: {e[side]}" for e in entries[:1000] for side in ("chosen", "rejected")]
    pythia = Pythia(text, answers, 20)
    with torch.no_grad():
        parts = [pythia.rows[at : at + 100] for at in range(0, 2000, 100)]
        reference = torch.cat([log_likelihoods(pythia.base, part).sum(1) for part in parts])

    def loss(model: nn.Module, pairs: Sequence[int]) -> Tensor:
        at = [2 * pair + side for pair in pairs for side in (0, 1)]
        rewards = log_likelihoods(model, [pythia.rows[n] for n in at]).sum(1) - reference[at]
        return -logsigmoid(-0.1 * rewards.view(-1, 2).diff()).mean()

    def score(model: nn.Module) -> Scores:
        return {"loss": loss(model, range(800, 1000)), "forgot": pythia.forgot(model)}

    return Recipe(pythia.model, adamw(5e-6), range(800), 8, 2, loss, score)


def grpo(text: Path, prompt: int = 6, answer: int = 4, group: int = 6) -> Recipe:
    """GRPO rewards an answer for each token of its prompt that it quotes. `loss` is 1 - reward."""
    pythia = Pythia(text, questions(text), prompt)

    @torch.no_grad()
    def rollouts(model: nn.Module, prompts: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        rows = padded(prompts).repeat_interleave(group, 0)
        for _ in range(answer):
            output = model(rows, use_cache=False, logits_to_keep=1)
            below = output.logits[:, -1].softmax(1).cumsum(1)[:, :-1] < torch.rand(len(rows), 1)
            new = below.sum(1, keepdim=True)
            rows = torch.cat([rows, new], 1)
        quoted = [len({*row[:prompt]} & {*row[prompt:]}) for row in rows.tolist()]
        return rows, torch.tensor(quoted).view(-1, group) / answer

    def loss(model: nn.Module, prompts: Sequence[Tensor]) -> Tensor:
        rows, rewards = rollouts(model, prompts)
        spread, mean = torch.std_mean(rewards, 1, keepdim=True)
        advantages = (rewards - mean) / (spread + 1e-4)
        # With one step for each rollout, GRPO's ratio is 1, and is never clipped.
        return -(advantages.view(-1, 1) * log_likelihoods(model, rows)[:, -answer:]).mean()

    def score(model: nn.Module) -> Scores:
        torch.manual_seed(0)
        _, rewards = rollouts(model, pythia.rows[800:])
        return {"loss": 1 - rewards.mean(), "forgot": pythia.forgot(model)}

    return Recipe(pythia.model, adamw(2e-5), pythia.rows[:600], 4, 1, loss, score)


def classified(logits: Tensor, labels: Tensor) -> Scores:
    accuracy = 100 * (logits.argmax(1) == labels).float().mean()
    return {"loss": cross_entropy(logits, labels), "accuracy": accuracy}


def banking_classifier(name: str, used: Tensor) -> nn.Module:
    """Returns a pretrained encoder with Banking77's classes, and only the `used` tokens."""
    model = hf.AutoModelForSequenceClassification.from_pretrained(name, num_labels=77)
    table = model.get_input_embeddings()
    table.weight = nn.Parameter(table.weight[used].detach())
    return model


def banking(text: Path) -> Recipe:
    """Two epochs of Banking77. `forgot` is the rise of the encoder's loss on masked words."""
    train, test = (
        list(csv.reader((text / f"banking77/{part}.csv").read_text().splitlines(True)))[1:]
        for part in ("train", "test")
    )
    texts, names = zip(*train, *test, strict=True)
    labels = torch.from_numpy(np.unique(names, return_inverse=True)[1])
    tokenizer = hf.AutoTokenizer.from_pretrained(BERT)
    tokenize = partial(tokenizer, truncation=True, max_length=24)
    used, (_, *rows) = renumbered([[tokenizer.pad_token_id], *tokenize(texts)["input_ids"]])
    base = hf.AutoModelForMaskedLM.from_pretrained(BERT)
    words = torch.tensor(tokenize(wikitext(text))["input_ids"])
    is_masked = torch.arange(24) % 5 == 2

    def masked_loss(encoder: nn.Module) -> Tensor:
        embedded = base.bert.embeddings(words.masked_fill(is_masked, tokenizer.mask_token_id))
        logits = base.cls(encoder(embedded)[0][:, is_masked])
        return cross_entropy(logits.flatten(0, 1), words[:, is_masked].flatten())

    model = partial(banking_classifier, BERT, used)

    def answers(model: nn.Module, at: Sequence[int]) -> Scores:
        x = padded([rows[n] for n in at])
        return classified(model(x, attention_mask=x > 0).logits, labels[list(at)])

    def score(model: nn.Module) -> Scores:
        forgot = masked_loss(model.bert.encoder) - masked_loss(base.bert.encoder)
        return answers(model, range(len(train), len(rows))) | {"forgot": forgot}

    def loss(model: nn.Module, at: Sequence[int]) -> Tensor:
        return answers(model, at)["loss"]

    return Recipe(
        model, adamw(1e-3), range(len(train)), 32, 2, loss, score, labels=labels[: len(train)]
    )


def photos(folder: Path, each: int) -> tuple[Tensor, Tensor]:
    """Returns the first images of each class, and their labels."""
    classes = [sorted(own.iterdir())[:each] for own in sorted(folder.iterdir())]
    pixels = []
    for files in zip(*classes, strict=True):
        for file in files:
            with Image.open(file) as image:
                pixels.append(np.asarray(image.convert("RGB")))
    images = (torch.from_numpy(np.stack(pixels)).permute(0, 3, 1, 2).float() - 115) / 58
    return images, torch.arange(len(pixels)) % len(classes)


def resnet(cifar: Path) -> Recipe:
    """The first two stages of ImageNet's ResNet-18 learn CIFAR-10, with SGD and a new head.

    `forgot` is the KL divergence of the whole ResNet's predictions, once it has these weights.
    """
    images, labels = photos(cifar / "train", 640)
    held_images, held_labels = photos(cifar / "test", 300)
    base = hf.AutoModelForImageClassification.from_pretrained(RESNET)

    def first_stages(whole: nn.Module) -> nn.Module:
        return nn.Sequential(whole.resnet.embedder, *whole.resnet.encoder.stages[:2])

    def model() -> nn.Module:
        head = nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(512, 10)
        return nn.Sequential(copy.deepcopy(first_stages(base)), *head)

    def sgd(model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), 0.01, 0.9, weight_decay=1e-4, fused=True)

    def loss(model: nn.Module, at: Sequence[int]) -> Tensor:
        return cross_entropy(model(images[at]), labels[at])

    def score(model: nn.Module) -> Scores:
        tuned = copy.deepcopy(base)
        first_stages(tuned).load_state_dict(dict(model[0].named_parameters()), strict=False)
        after, before = (each(held_images[:200]).logits.log_softmax(1) for each in (tuned, base))
        forgot = kl_div(after, before, reduction="batchmean", log_target=True)
        logits = torch.cat([model(part) for part in held_images.split(100)])
        return classified(logits, held_labels) | {"forgot": forgot}

    return Recipe(model, sgd, range(len(images)), 32, 1, loss, score, clip=None, labels=labels)


class Muon(torch.optim.AdamW):
    """Muon for the layers' matrices, and AdamW for the rest. torch's own is slow on a CPU."""

    @staticmethod
    def of(model: nn.Module) -> Muon:
        matrices = [p for name, p in model.named_parameters() if "proj" in name]
        others = [p for name, p in model.named_parameters() if "proj" not in name]
        return Muon([{"params": matrices}, {"params": others}], 6e-3, weight_decay=0)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        group = self.param_groups[0]
        for p in group["params"]:
            mean = self.state[p].setdefault("mean", torch.zeros_like(p)).lerp_(p.grad, 0.05)
            is_tall = len(p) > p.shape[1]
            X = p.grad.lerp(mean, 0.95)
            X = (X.T if is_tall else X) / (X.norm() + 1e-7)
            for _ in range(5):
                A = X @ X.T
                X = X.addmm(A.addmm(A, A, beta=-4.775, alpha=2.0315), X, beta=3.4445)
            p.sub_(X.T if is_tall else X, alpha=0.2 * max(p.shape) ** 0.5 * group["lr"])
            p.grad = None
        super().step()


def scratch(text: Path, optimizer: Callable[[nn.Module], torch.optim.Optimizer]) -> Recipe:
    """No fine-tuning: a small GPT learns Shakespeare's letters."""
    used, (ids,) = renumbered([list((text / "tinyshakespeare/input.txt").read_bytes())])
    rows = list(ids.unfold(0, 33, 33))
    config = hf.LlamaConfig(
        vocab_size=len(used),
        hidden_size=96,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=3,
    )

    def score(model: nn.Module) -> Scores:
        return {"loss": token_loss(model, rows[9600:10600])}

    model = partial(hf.LlamaForCausalLM, config)
    return Recipe(model, optimizer, rows[:9600], 16, 1, token_loss, score)


def recipes(text: Path, cifar: Path) -> dict[str, Callable[[], Recipe]]:
    """Returns what makes each recipe, by name."""
    return {
        "dpo": partial(dpo, text),
        "grpo": partial(grpo, text),
        "sft": partial(sft, text, 1e-4),
        "lora": partial(sft, text, 2e-3, 8),
        "lora64": partial(sft, text, 5e-4, 64),
        "banking": partial(banking, text),
        "resnet": partial(resnet, cifar),
        "scratch": partial(scratch, text, adamw(3e-3)),
        "muon": partial(scratch, text, Muon.of),
    }
