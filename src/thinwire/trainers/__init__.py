"""Rounds in loops that are not the user's own: Hugging Face's, Lightning and Accelerate."""
