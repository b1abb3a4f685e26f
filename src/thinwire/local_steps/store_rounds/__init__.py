"""Rounds through a bucket or a shared folder: workers need no address, port or server."""
