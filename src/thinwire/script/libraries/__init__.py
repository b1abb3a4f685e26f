"""Patches the libraries that an unchanged script uses, with one module for each library.

`tests/repository/house/patches.py` lists all patches. Launcher processes import these modules, too,
so each of them imports the rest of thinwire lazily, inside its functions.
"""
