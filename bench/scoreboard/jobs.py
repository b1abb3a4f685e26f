"""The jobs of the scoreboard, and the methods with which each one trains."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

ALONE = "one machine"
THINWIRE = "thinwire"
DDP = "DDP"
POWERSGD = "DDP with PowerSGD"
FLOAT16 = "DDP with float16"
BARE = "a bare exchange"
LIMIT = "the host's limit"
FIXED_SHARE = 0.2
"""The share of a GPU's pass that does not shrink with its samples, in the jobs on two machines."""


class RealJob(NamedTuple):
    """A training on two machines of one CPU thread each.

    Args:
        label: its name on the page.
        script: "demo", or a key of `MODELS` in headline/run.py.
        rate: the bits per second of the link.
        methods: how it trains, besides on one machine.
    """

    label: str
    script: str
    rate: float
    methods: Sequence[str]

    @property
    def machines(self) -> int:
        return 2


class ScaledJob(NamedTuple):
    """A job on consumer GPUs, which a small model imitates; see lan/paced_script.py.

    Args:
        label: its name on the page.
        parameters: the number of parameters that train.
        seconds: the duration of a step on one GPU.
        steps: the steps of a run with thinwire.
        machines: the number of machines.
        rate: the bits per second of each link.
        pace: the small model's steps take so many times as long, and its links are as slow.
        model: on two machines, the key of `MODELS` in launches.py whose launches are charged.
        tensors, passes, has_trainer, fixed: see `paced_script.Step`.
    """

    label: str
    parameters: float
    seconds: float
    steps: int
    machines: int = 2
    rate: float = 1e9
    pace: float = 1.0
    tensors: int = 8
    passes: int = 1
    has_trainer: bool = False
    fixed: float = FIXED_SHARE
    model: str = ""

    @property
    def methods(self) -> Sequence[str]:
        return THINWIRE, DDP

    @property
    def limit(self) -> float:
        """The speedup if the link cost nothing."""
        return 1 / (self.fixed + (1 - self.fixed) / self.machines)


class GpuJob(NamedTuple):
    """A training on two machines that share one GPU; see gpu/measure.py.

    Args:
        label: its name on the page.
        model: a key of `MODELS` in gpu/models.py.
        loop: a key of `LOOPS` in gpu/loops.py.
        steps: the steps of a whole run.
        rates: the bits per second of each link on which it is timed.
    """

    label: str
    model: str
    loop: str
    steps: int
    rates: Sequence[float] = (1e9, 10e9)


Job = RealJob | ScaledJob | GpuJob
_LORA = ScaledJob("LoRA, 40M", 40e6, 4.0, steps=24, fixed=0.0)
_QLORA = ScaledJob(
    "QLoRA of an 8B model",
    20e6,
    13.6,
    steps=12,
    pace=0.25,
    tensors=450,
    passes=8,
    has_trainer=True,
    model="lora-20m",
)
# ResNet-50 stands in for YOLOv8s, which has about as many tensors.
_YOLO = ScaledJob("YOLOv8s", 11e6, 0.8, steps=48, tensors=180, passes=4, model="resnet-50")
_RESNET = ScaledJob("ResNet-50", 26e6, 0.16, steps=400, tensors=160, model="resnet-50")
_WHISPER = ScaledJob("Whisper-small", 242e6, 0.8, steps=140, tensors=480, model="whisper-small")
_BERT = ScaledJob("BERT-base", 108e6, 0.125, steps=400, tensors=200, model="bert-base")
JOBS: dict[str, Job] = {
    "lora": RealJob("LoRA on SmolLM2-135M", "lora", 1e9, (THINWIRE, DDP, POWERSGD, LIMIT)),
    "demo": RealJob("The demo's CNN", "demo", 100e6, (THINWIRE, DDP, LIMIT)),
    "minilm": RealJob("MiniLM on Banking77", "banking", 1e9, (THINWIRE, DDP, POWERSGD, LIMIT)),
    "minilm-100m": RealJob("MiniLM on Banking77", "banking", 100e6, (THINWIRE, POWERSGD)),
    "lan-8": _LORA._replace(machines=8, pace=3.0),
    "lan-16": _LORA._replace(machines=16, pace=8.0),
    "gpu-bert": GpuJob("BERT-base on Banking77", "bert", "plain", 300),
    "gpu-resnet": GpuJob("ResNet-50 on CIFAR-10", "resnet", "counting", 240),
    "gpu-gpt2": GpuJob("GPT-2", "gpt2", "plain", 90),
    "gpu-whisper": GpuJob("Whisper-small", "whisper", "plain", 48),
    "gpu-lora": GpuJob("LoRA on a Llama of 1.1B", "lora", "plain", 24),
    "qlora": _QLORA,
    "yolo": _YOLO,
    "resnet": _RESNET,
    "whisper": _WHISPER,
    "bert": _BERT,
    "resnet-10g": _RESNET._replace(rate=10e9, steps=160),
    "whisper-10g": _WHISPER._replace(rate=10e9, steps=48),
    "bert-10g": _BERT._replace(rate=10e9, steps=192),
}
