"""One machine of a run: its identity, the channel to its launcher, and its transfers."""
