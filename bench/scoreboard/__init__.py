"""Measures every figure of the README; `make scoreboard` runs it."""
