"""Runs the rounds of a worker between its local steps, in any kind of group."""
