"""Scripts that were written for DDP: the drop-in wrapper, and what `thinwire run` does to them."""
