"""Implements DDP mode and the drop-in wrapper, where all ranks share one process group."""
