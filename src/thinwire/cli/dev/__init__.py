"""For developers of thinwire: the checks of `doctor --gpu`."""
