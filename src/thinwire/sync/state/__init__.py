"""Stores, compares and repairs the weights and the optimizer state that a caller provides."""
