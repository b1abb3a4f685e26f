"""Compressed gradients with error feedback, for workers that exchange them in every step."""
