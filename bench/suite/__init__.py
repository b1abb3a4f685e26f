"""The quality of the model on many tasks, beside one machine and DDP."""
