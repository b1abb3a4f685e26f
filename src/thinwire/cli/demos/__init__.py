"""The demos: `thinwire demo`, and `thinwire demo-lan`, which `make demo` runs."""
