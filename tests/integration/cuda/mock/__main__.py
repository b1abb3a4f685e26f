"""Runs a command on the mock.

python -m tests.integration.cuda.mock torchrun --nproc-per-node 2 train.py
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.integration.cuda import mock

with tempfile.TemporaryDirectory(prefix="mock-cuda-") as folder:
    # So that `python`, `torchrun` and `thinwire` are those beside the CUDA build.
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    variables = mock.variables(Path(folder), os.environ.get("PYTHONPATH", ""))
    environment = os.environ | variables | {"PATH": path}
    code = subprocess.call(sys.argv[1:], env=environment)
    reasons = mock.refused(Path(folder))
sys.exit("\n".join(["The mock has refused:", *reasons]) if reasons else code)
