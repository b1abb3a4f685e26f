"""Connections between training processes.

messages.py defines the interface, and the other modules implement it over TCP.
"""
