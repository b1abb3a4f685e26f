"""The algorithms of Qsparse-local-SGD (arXiv 1906.02367) and QPRSGD (arXiv 2004.09125).

Start with presets.py, which composes each published method, and then read one_round.py. The parts
are functions of tensors, and know no model, group, clock or socket. Each imports only those above
it:

    topology/         graphs for gossip
    default_method/   what the default method does to gradients and updates
    outer.py          outer steps: how the global model moves along the mean update
    compress/         compressors: a sparsifier, then a quantizer
    serialization/    the bytes of frames and bodies, as FORMAT.md defines them
    exchange/         one file for each exchange: what it sends, and which state it keeps
    baselines/        exchanges from other papers, for comparison
    one_round.py      one round; in_place.py applies it, and nonfinite.py handles a failed one
    presets.py        the published methods

These modules describe and schedule rounds:

    fragments.py      parts of the model that are exchanged in turn
    ledger.py         accounts for every update
    stats.py          counts the bytes of all frames
    step_report.py    how fast a machine takes its steps
    routes.py         the bytes that a round puts on each link
    waits.py          splits a round's wait into latency and bandwidth
    pacing.py         what `H="auto"` chooses from those figures
    forecast.py       applies that rule to the rest of a run, for the log and `thinwire plan`

A round works piece by piece. A new vector of the model's size costs more in page faults than the
arithmetic on it, and a GPU may have no room for it. So updates are encoded in slices of a few
tensors, and an exchange returns an `Outcome`, which is applied in tiles. Slices and tiles change
neither results nor frames. Nothing is written until every frame has been validated, so delta +
residual is computed twice. tests/helpers/thresholds.py lists the sizes at which the code changes
its path.
"""
