"""Measures what compression costs a training, and finds the fewest bits that keep that small."""
