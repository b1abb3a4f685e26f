"""Utilities for all layers, which know nothing of training or of other machines.

    private_apis/   the private names of other libraries that thinwire uses
    platforms/      all that differs between operating systems
    warning.py      the named warnings; any module may import it
    value.py        settings as frozen values, which can be written to JSON
    arguments.py    checks of arguments
    schedules.py    when rounds are due
    rng.py          keys for counter-based random numbers
    global_rngs.py  the script's global generators, behind one interface
    flat.py         a model's parameters as one vector
    system.py       the clock and the threads, which the simulator replaces
    store.py        stores of named objects: folders, and object stores
    encryption.py   key files, and authenticated encryption
    upgrades.py     converts data that earlier releases have stored

The other modules are small helpers for files, memory, units and text.
"""
