"""Connections between training processes.

messages.py defines the interface, and the other modules implement it over TCP.

A *member* is a machine that takes part in a group's exchanges. A *view* is the list of members from
some exchange on.
"""
