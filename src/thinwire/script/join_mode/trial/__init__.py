"""Measures a script for `thinwire plan COMMAND`.

steps.py           times whole steps and their parts, and then ends the script
device_costs.py    times the compression of the real gradient, and checks the memory
"""
