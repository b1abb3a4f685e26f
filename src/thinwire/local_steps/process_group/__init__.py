"""Rounds among the ranks of a process group, which all take part in every round."""
