"""Bytes: frames and bodies, as FORMAT.md defines them."""
