"""Models of real size with random weights, and their data.

Without a GPU, and on the mock of CUDA, the models are tiny, which only tests the scripts.
"""

from __future__ import annotations

import csv
import fcntl
import io
import json
import os
import re
import tarfile
import tempfile
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import transformers as hf
from torch import Tensor, nn

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
IS_TINY = DEVICE == "cpu" or "MOCK_CUDA_FOLDER" in os.environ
SPECIAL_TOKENS = 10


class Job(NamedTuple):
    """A model with its data and its settings.

    Args:
        model: returns its loss, as the models of transformers do.
        data: a tensor for each of the model's arguments, with a row for each sample.
        batch: the samples of a step.
        rate: the learning rate.
        precision: the type of autocast.
        block: the name of a class of which each layer has one module.
        seconds: a rough estimate of a step on an RTX 3090; see pace.py.
    """

    model: nn.Module
    data: dict[str, Tensor]
    batch: int
    rate: float
    precision: torch.dtype
    block: str
    seconds: float


def _tokens(text: str, vocabulary: int) -> list[int]:
    """Hashes each word, since a machine without a network has no tokenizer."""
    words = re.findall(r"\w+|\S", text.lower())
    choices = vocabulary - SPECIAL_TOKENS
    return [SPECIAL_TOKENS + zlib.crc32(word.encode()) % choices for word in words]


def _prose(data: Path, vocabulary: int, length: int) -> dict[str, Tensor]:
    lines = (data / "text/gsm8k/train.jsonl").read_text(encoding="utf-8").splitlines()
    problems = map(json.loads, lines[: 300 if IS_TINY else None])
    text = " ".join(" ".join(problem.values()) for problem in problems)
    ids = torch.tensor(_tokens(text, vocabulary))
    ids = ids[: len(ids) // length * length].view(-1, length)
    return {"input_ids": ids, "labels": ids}


def _pictures(data: Path) -> dict[str, Tensor]:
    """Returns CIFAR-10's training set. The first process to ask decodes it for all others."""
    archive = data / "cifar10/cifar10-jpeg.tar.gz"
    name = f"thinwire-cifar10-{os.getuid()}-{archive.stat().st_size}.npz"
    with Path(tempfile.gettempdir(), name).open("ab") as decoded:
        fcntl.flock(decoded, fcntl.LOCK_EX)
        if not os.path.getsize(decoded.name):
            decoded.write(_decoded_pictures(archive))
    stored = np.load(decoded.name)
    pixels = torch.from_numpy(stored["pixels"]).permute(0, 3, 1, 2)
    return {"pixel_values": pixels, "labels": torch.from_numpy(stored["labels"])}


def _decoded_pictures(archive: Path) -> bytes:
    from PIL import Image

    pixels = []
    classes = []
    with tarfile.open(archive, "r|gz") as files:
        for file in files:
            if found := re.fullmatch(r"train/(\w+)/\d+\.jpg", file.name):
                pixels.append(np.array(Image.open(io.BytesIO(files.extractfile(file).read()))))
                classes.append(found[1])
    arrays = io.BytesIO()
    np.savez(arrays, pixels=pixels, labels=np.unique(classes, return_inverse=True)[1])
    return arrays.getvalue()


def bert(data: Path) -> Job:
    """BERT-base on Banking77."""
    with (data / "text/banking77/train.csv").open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    length = 16 if IS_TINY else 128
    texts = ([1, *_tokens(row["text"], 30522)] + [0] * length for row in rows)
    ids = torch.tensor([text[:length] for text in texts])
    labels = np.unique([row["category"] for row in rows], return_inverse=True)[1]
    config = hf.BertConfig(num_labels=77, **_tiny_transformer())
    columns = {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": torch.tensor(labels)}
    model = hf.BertForSequenceClassification(config)
    return Job(model, columns, 32, 1e-4, torch.bfloat16, "BertIntermediate", 0.11)


def _tiny_transformer() -> dict[str, int]:
    if not IS_TINY:
        return {}
    sizes = {"hidden_size": 32, "intermediate_size": 64}
    return sizes | {"num_hidden_layers": 2, "num_attention_heads": 2}


def gpt2(data: Path) -> Job:
    """GPT-2 on GSM8K, with 8 x 1,024 tokens in a step."""
    size = {"n_embd": 32, "n_layer": 2, "n_head": 2, "vocab_size": 500} if IS_TINY else {}
    config = hf.GPT2Config(use_cache=False, **size)
    columns = _prose(data, config.vocab_size, 32 if IS_TINY else 1024)
    return Job(hf.GPT2LMHeadModel(config), columns, 8, 3e-4, torch.bfloat16, "GPT2MLP", 0.25)


def llama(data: Path) -> Job:
    """A Llama of 1.1B parameters on GSM8K."""
    size = {
        "hidden_size": 2048,
        "intermediate_size": 8192,
        "num_hidden_layers": 16,
        "num_attention_heads": 32,
        "num_key_value_heads": 2 if IS_TINY else 8,
        "vocab_size": 500 if IS_TINY else 32000,
    }
    with torch.device(DEVICE):
        model = hf.LlamaForCausalLM(hf.LlamaConfig(use_cache=False, **size | _tiny_transformer()))
    columns = _prose(data, size["vocab_size"], 32 if IS_TINY else 512)
    return Job(model, columns, 16, 1e-4, torch.bfloat16, "LlamaMLP", 1.4)


def lora(data: Path) -> Job:
    """Adapters of rank 16 on that Llama, which is frozen in bfloat16."""
    import peft

    job = llama(data)
    config = peft.LoraConfig(
        r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"
    )
    model = peft.get_peft_model(job.model.bfloat16(), config)
    return job._replace(model=model, rate=3e-4, seconds=1.0)


def whisper(data: Path) -> Job:
    """Whisper-small in float16. Its sound is noise, and its text is GSM8K's."""
    width, layers, heads, frames = (32, 2, 2, 20) if IS_TINY else (768, 12, 12, 1500)
    config = hf.WhisperConfig(
        d_model=width,
        encoder_layers=layers,
        decoder_layers=layers,
        encoder_attention_heads=heads,
        decoder_attention_heads=heads,
        encoder_ffn_dim=4 * width,
        decoder_ffn_dim=4 * width,
        max_source_positions=frames,
        use_cache=False,
    )
    samples = 192
    columns = {
        "input_features": torch.randn(samples, 80, 2 * frames),
        "labels": _prose(data, 50000, 4 if IS_TINY else 48)["labels"][:samples],
    }
    model = hf.WhisperForConditionalGeneration(config)
    return Job(model, columns, 16, 1e-4, torch.float16, "WhisperEncoderLayer", 0.7)


class EnlargedForImageClassification(hf.ResNetForImageClassification):
    """Takes bytes of 32 x 32 pixels, and enlarges them to the size of ImageNet's."""

    def forward(self, pixel_values: Tensor, labels: Tensor | None = None):
        small = pixel_values / 64 - 2
        large = nn.functional.interpolate(small, 32 if IS_TINY else 224, mode="bilinear")
        return super().forward(large.contiguous(memory_format=torch.channels_last), labels=labels)


def resnet(data: Path) -> Job:
    """ResNet-50 on CIFAR-10, in float16 and channels-last."""
    torch.backends.cudnn.benchmark = True
    size = {"embedding_size": 8, "hidden_sizes": [16, 16], "depths": [1, 1]} if IS_TINY else {}
    model = EnlargedForImageClassification(hf.ResNetConfig(num_labels=10, **size))
    model.to(memory_format=torch.channels_last)
    batch = 16 if IS_TINY else 128
    return Job(model, _pictures(data), batch, 5e-4, torch.float16, "ResNetBottleNeckLayer", 0.13)


MODELS: dict[str, Callable[[Path], Job]] = {
    each.__name__: each for each in (bert, gpt2, llama, lora, whisper, resnet)
}
