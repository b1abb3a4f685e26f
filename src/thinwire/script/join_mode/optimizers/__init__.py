"""Follows each optimizer of the script, whether it trains alone or with rounds.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""
