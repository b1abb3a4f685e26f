"""Commands for developers of thinwire. Run them from the repository's root.

    python -m bench.commands chaos       injects faults into training runs, and checks the results
    python -m bench.commands demo-hub    kills and restarts a hub and one of its three workers
    python -m bench.commands kernels     times the kernels on this machine

`forking.py` starts the processes of the first two, which need Linux or macOS.
"""
