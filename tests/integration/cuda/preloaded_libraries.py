"""What programs with DeepSpeed or a trainer have imported before they are forked."""

from importlib import import_module
from unittest.mock import patch

SLOW = (
    "deepspeed",
    "deepspeed.runtime.zero.muon.muon_optimizer",  # Each engine imports it.
    "lightning.pytorch",
    "transformers.trainer",
    "transformers.models.llama.modeling_llama",
)

# They count the cards. Torch would keep that count, and forbid CUDA in every later fork.
with patch("torch._C._cuda_getDeviceCount", lambda: 1):
    for name in SLOW:
        import_module(name)
