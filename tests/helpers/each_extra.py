"""Installs a wheel with each extra alone, without constraints, and imports what needs that extra.

`make newest` runs it with the Python of an environment that has uv: python each_extra.py WHEEL
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path
from zipfile import ZipFile

USES = {
    "": "import thinwire._api, thinwire.kernels.cpu, thinwire.cli.doctor, "
    "thinwire.transport.listener.listener, thinwire.transport.listener.store, "
    "cryptography.hazmat.primitives.ciphers.aead",
    "demo": "import sklearn.datasets, matplotlib.pyplot, thinwire.cli.demos.demo.train",
    "export": "import safetensors.torch",
    "gpu": "import thinwire.kernels.gpu",
    "hf": "from transformers import Trainer; import accelerate, thinwire.huggingface",
    "hub": "import thinwire.hub.server, thinwire.hub.metrics",
    "lightning": "from thinwire.lightning import ThinwireStrategy",
    "recipes": "import torchvision.models, matplotlib.pyplot",
    "report": "import matplotlib.pyplot, thinwire.cli.report.figures",
    "s3": "import fsspec; fsspec.get_filesystem_class('s3')",
    "tensorboard": "import torch.utils.tensorboard",
    "wandb": "import wandb",
}
"""For each extra, a program that needs it; "" is no extra."""
NOT_TRIED = {"dev", "fuzz", "test", "elastic"}
"""The developers' extras, and the one that needs an older Python, which `make oldest` tests."""


def extras(wheel: Path) -> set[str]:
    with ZipFile(wheel) as archive:
        name = next(name for name in archive.namelist() if name.endswith("dist-info/METADATA"))
        return set(re.findall(r"^Provides-Extra: (\S+)", archive.read(name).decode(), re.M))


def main(wheel: Path) -> int:
    if unknown := extras(wheel) - NOT_TRIED - USES.keys():
        sys.exit(f"add a program to USES in {__file__} for the extras {sorted(unknown)}")
    uv, failed = Path(sys.executable).with_name("uv"), []
    with tempfile.TemporaryDirectory(dir=sys.prefix) as folder:
        python = Path(folder, "env", "bin", "python")
        subprocess.run([uv, "venv", "-q", "--python", sys.executable, f"{folder}/env"], check=True)
        for extra, program in USES.items():
            # --exact removes what only the previous extra needed; --upgrade, what it held back.
            install = [uv, "pip", "install", "-q", "--exact", "--upgrade", "--python", python]
            install.append(f"{wheel}[{extra}]" if extra else wheel)
            # -I keeps the checkout out of the path.
            steps = install, [python, "-I", "-c", program]
            works = all(subprocess.run(step, check=False).returncode == 0 for step in steps)
            print(f"thinwire[{extra}]: {'ok' if works else 'FAILED'}", flush=True)
            failed += [] if works else [extra]
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve()))
