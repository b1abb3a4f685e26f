"""Commands for research, which compare methods: `simulate`, `topology` and `train`."""
