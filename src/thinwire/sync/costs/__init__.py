"""Estimates the cost of a step on the members' links, and decides by it. Read choice.py first."""
