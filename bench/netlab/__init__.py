"""A lab of hosts with shaped links, and the benchmarks of rounds in it."""
