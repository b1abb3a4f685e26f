"""Rounds in Hugging Face's `Trainer`: `Trainer(..., callbacks=[ThinwireCallback(**preset)])`."""

from thinwire.trainers.huggingface.callback import ThinwireCallback
from thinwire.trainers.huggingface.checkpoints import last_checkpoint

__all__ = ["ThinwireCallback", "last_checkpoint"]
