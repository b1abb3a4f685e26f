"""The demos: `thinwire demo`, `make demo` and `thinwire demo-hub`."""
