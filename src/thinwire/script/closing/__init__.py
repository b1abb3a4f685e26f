"""Gives a script the global model, with all its steps, wherever it stops taking steps.

closer.py   the rule, for one optimizer
epochs.py   finds the step that ends a pass over a loader
plan.py     finds the last step of the script's loops
vote.py     lets the ranks of a process group agree on a closing round
"""
