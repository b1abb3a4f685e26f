"""Follows each optimizer of the script, whether it trains alone or with rounds."""
