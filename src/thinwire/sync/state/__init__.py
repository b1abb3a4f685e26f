"""Weights and optimizer state: what a caller gives, and how it is stored, compared and repaired."""
