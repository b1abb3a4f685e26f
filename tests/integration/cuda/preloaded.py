"""What the programs on the mock have imported before they are forked. Nothing here starts CUDA."""

import torch.distributed.checkpoint.state_dict
import torch.distributed.fsdp  # noqa: F401

import thinwire.algorithm.serialization.device  # noqa: F401
