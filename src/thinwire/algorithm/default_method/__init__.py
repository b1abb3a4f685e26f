"""The default method: what a worker does to its gradients and its update. Start with rule.py.

    rule.py              the whole method, which composes the parts
    step_size.py         the outer step size for N workers
    missing_steps.py     raises the step size if machines share the steps of an epoch
    damping.py           lowers the step size of a tensor that oscillates
    lookahead.py         where local steps begin
    matrices.py          which tensors are hidden matrices
    orthogonalize.py     orthogonalizes the updates of hidden matrices
    update.py            the single loop over the elements, in batches of tensors
    non_iid.py           detects non-IID data
    drift_correction.py  shifts the gradients if the data are non-IID
    sparse_momentum.py   the momentum of `SparseAdam`
    divergence.py        detects a diverging run
    loss_rise.py         detects a rising training loss
    sample.py            the sample of elements that tracks the global model

Nothing here knows a model, a group or a clock. `local_steps/worker/` keeps the state, and
`local_steps/runtime/` brings the tensors.
"""
