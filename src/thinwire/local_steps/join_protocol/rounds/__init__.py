"""Local steps with rounds over a store. protocol.py composes the other modules."""
