"""Reduces the machines' gradients to their mean. reduction.py is the algorithm; read it first."""
