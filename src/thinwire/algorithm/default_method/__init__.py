"""The default method: what a worker does to its gradients and its update. Start with rule.py.

    rule.py              the whole method, which composes the parts
    step_size.py         the outer step size for N workers
    missing_steps.py     raises it where machines share the steps of an epoch
    damping.py           lowers it for a tensor that oscillates
    lookahead.py         where local steps begin
    matrices.py          which tensors are hidden matrices
    orthogonalize.py     what happens to their updates
    update.py            the one pass over the entries, in batches of tensors
    non_iid.py           whether the workers' data differ
    drift_correction.py  the shift of the gradients if they do
    sparse_momentum.py   the momentum of `SparseAdam`
    divergence.py        whether a run diverges
    loss_rise.py         whether its training loss has risen
    sample.py            the entries by which the global model is followed

Nothing here knows a model, a group or a clock. `local_steps/worker/` keeps the state, and
`local_steps/runtime/` brings the tensors.
"""
