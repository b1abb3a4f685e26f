"""A run's store, as used by the protocols of both synchronous steps and local steps.

layout.py       the names and contents of the stored objects
calls.py        the requests that a protocol yields
driver.py       carries out those requests on a real store
link_probe.py   measures the link to the store
"""
