"""Connections between training processes. messages.py is the interface, and the rest is TCP."""
