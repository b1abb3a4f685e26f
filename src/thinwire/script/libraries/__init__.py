"""The patches by which an unchanged script reaches thinwire, a file for each library.

`internals/patches.py` lists them. Launchers import these files, too, so each imports the rest of
thinwire only inside its functions.
"""
