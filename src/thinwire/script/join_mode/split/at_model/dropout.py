"""Switches dropout off while a call is checked.

Equal seeds do not give a sample the same mask in two passes. The mask depends on where the sample
lies in a packed sequence, and on the kernel that attention has chosen for the batch.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

_FUNCTIONS = (
    functional.dropout,
    functional.dropout1d,
    functional.dropout2d,
    functional.dropout3d,
    functional.alpha_dropout,
    functional.feature_alpha_dropout,
    functional.multi_head_attention_forward,
    functional.scaled_dot_product_attention,
    torch.dropout,
    torch.gru,
    torch.lstm,
    torch.rnn_relu,
    torch.rnn_tanh,
)
"""torch's functions with dropout. Its probability is their only positional float, or a keyword."""
_KEYWORDS = ("p", "dropout", "dropout_p")


class WithoutDropout(TorchFunctionMode):
    """Passes a dropout probability of 0 to torch's functions.

    The layers stay in training mode, since cuDNN has no backward pass for an RNN in eval mode.

    Attributes:
        has_dropout: whether some function was called with another probability.
    """

    def __init__(self) -> None:
        super().__init__()
        self.has_dropout = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in _FUNCTIONS:
            args = [self._zero(each) if isinstance(each, float) else each for each in args]
            kwargs = {k: self._zero(v) if k in _KEYWORDS else v for k, v in kwargs.items()}
        return func(*args, **kwargs)

    def _zero(self, probability: float) -> float:
        if probability:
            self.has_dropout = True
        return 0.0
