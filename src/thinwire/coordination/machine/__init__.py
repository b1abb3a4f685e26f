"""One machine of a run: its identity, its program, its launcher's channel, and its transfers."""
