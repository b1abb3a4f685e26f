"""Estimates a step's cost on the members' links, and chooses the bits. Read choice.py first."""
