"""Tells the launcher how far the script is, and that it is alive."""
