"""From each machine's gradient to their mean. reduction.py is the algorithm; read it first."""
