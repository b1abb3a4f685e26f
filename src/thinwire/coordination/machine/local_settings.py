"""Recognizes *local settings*, which may differ between machines that train the same model.

These are paths, devices, precisions, loader workers, and what is logged or saved.
"""

from __future__ import annotations

import re

LOCAL_WORDS = frozenset((
    "out", "output", "outdir", "dir", "directory", "folder", "path", "root", "cache", "tmp",
    "save", "resume", "checkpoint", "checkpointing", "ckpt",
    "log", "logs", "logging", "logdir", "logger", "report", "verbose", "quiet", "progress", "tqdm",
    "wandb", "tensorboard", "mlflow", "project", "entity", "tags",
    "device", "devices", "gpu", "gpus", "cuda", "cpu", "mps", "accelerator", "compile",
    "precision", "dtype", "amp", "autocast", "fp16", "bf16", "fp32", "tf32",
    "worker", "workers", "threads", "proc", "prefetch", "pin",
    "port", "host", "hostname", "addr", "address", "url", "rank", "node", "machine", "machines",
    "listen", "invitation", "secret", "password", "slurm", "thinwire",
))  # fmt: skip
"""A setting with one of these words in its name is local, unless `_SHARED_NAME` matches."""
_SHARED_NAME = re.compile(
    r"drop|^(?!local|node|machine).*rank|(out|output|log|node).?(dim|size|feat|chan|len|std|scale)"
    r"|(dim|num|n).?(out|node)",
)
"""Matches settings of the model that contain a local word, such as `lora_rank` and `out_dim`."""
_LOCAL_NAME = re.compile(
    r"o|j|half|((run|exp|experiment|job).?)?(name|id)|(.*(hf|hub|api).)?(token|key)"
)
_LOCAL_VALUE = re.compile(
    r"(cpu|cuda|mps|xpu|gpu)(:\d+)?|(torch\.)?(b?float|fp|bf|tf)(16|32)|(bf)?(16|32)-(mixed|true)"
)
_PATH = re.compile(r"(/|~|\.\.?[/\\]|[A-Za-z]:[/\\])[^\n{}]*[\w/\\]")


def is_local_setting(name: str) -> bool:
    """Returns whether an option, a key or a variable with this name may differ between machines.

    Example:
        >>> [is_local_setting(name) for name in ("--output-dir", "numWorkers", "LOCAL_RANK")]
        [True, True, True]
        >>> [is_local_setting(name) for name in ("--lr", "lora_rank", "drop_path", "out_dim")]
        [False, False, False, False]
    """
    # Split at punctuation and at camelCase boundaries.
    words = [word.lower() for word in re.findall(r"[A-Z]+\d*(?![a-z])|[A-Z]?[a-z]+\d*", name)]
    phrase = "_".join(words)
    if phrase == "rank" or _SHARED_NAME.search(phrase):
        return name == "RANK"  # That is torchrun's variable, whereas `--rank` may be LoRA's.
    return not LOCAL_WORDS.isdisjoint(words) or _LOCAL_NAME.fullmatch(phrase) is not None


def is_local_value(value: str) -> bool:
    """Returns whether a string is a device, a precision, or a path outside the working folder."""
    return bool(_LOCAL_VALUE.fullmatch(value) or _PATH.fullmatch(value))
