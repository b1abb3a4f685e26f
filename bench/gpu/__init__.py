"""Tests and times real jobs on one GPU, which two machines share; README.md has the commands."""
