"""The gradient codec and the DDP hook: time, and loss."""
