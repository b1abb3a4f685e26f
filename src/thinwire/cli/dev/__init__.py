"""Commands for developers of thinwire: `bench`, `chaos`, and the checks of `doctor --gpu`."""
