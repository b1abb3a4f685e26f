"""Rounds in Hugging Face's `Trainer`; programs import `thinwire.huggingface`."""
