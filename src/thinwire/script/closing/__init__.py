"""Gives a script the global model, with all its steps, wherever it stops taking steps.

A *closing round* is a blocking round that runs before H steps are complete, at the end of an epoch
or of the training.

closer.py   decides when one optimizer runs a closing round
epochs.py   finds the step that ends a sweep over a loader
plan.py     finds the last step of the script's loops
vote.py     lets the ranks of a process group agree on a closing round
"""
