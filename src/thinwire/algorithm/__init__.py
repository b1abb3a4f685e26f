"""One round as a pure function of tensors: it knows no model and no group."""
