"""Rounds in Hugging Face's `Trainer`: `Trainer(..., callbacks=[ThinwireCallback(**preset)])`."""

from thinwire.trainers.huggingface import ThinwireCallback, last_checkpoint

__all__ = ["ThinwireCallback", "last_checkpoint"]
