"""A run's store, as the protocols of both kinds of steps use it.

layout.py       the names and contents of the stored objects
calls.py        the requests that a protocol yields
driver.py       carries out those requests on a real store
link_probe.py   measures the link to the store
"""
