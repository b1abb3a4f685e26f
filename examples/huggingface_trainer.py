"""Hugging Face's Trainer on thin wires; try `torchrun --nproc-per-node 2` of it.

A small GPT-2 learns the source of Python's argparse, byte by byte.
"""

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import thinwire as tw
from thinwire.huggingface import ThinwireCallback

text = torch.tensor(list(Path(argparse.__file__).read_bytes()))
data = [{"input_ids": piece, "labels": piece} for piece in text.split(64) if len(piece) == 64]

torch.manual_seed(0)
shape = GPT2Config(vocab_size=256, n_positions=64, n_embd=64, n_layer=2, n_head=2,
                   bos_token_id=0, eos_token_id=0)  # fmt: skip
model = GPT2LMHeadModel(shape)

with TemporaryDirectory() as folder:
    args = TrainingArguments(
        folder, max_steps=60, logging_steps=20, learning_rate=3e-3, save_strategy="no",
        report_to=[], use_cpu=not torch.cuda.is_available(),
    )  # fmt: skip
    # Its logs say how many rounds there were, and what this rank has sent.
    rounds = ThinwireCallback(**tw.isoloco(H=4))
    Trainer(model, args, train_dataset=data, callbacks=[rounds]).train()
