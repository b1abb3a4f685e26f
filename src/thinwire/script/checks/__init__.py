"""Compares across machines the settings and weights that rounds do not synchronize.

board.py       where machines leave short texts for each other
settings.py    the optimizers' settings, at the first step
bases.py       the weights outside the trained modules, at the first step
saves.py       tracks the models that the script saves
weights.py     finds the weights in a saved object, and takes their checksums
comparison.py  decides whether the machines have saved the same model
"""
