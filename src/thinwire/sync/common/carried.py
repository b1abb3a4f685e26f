"""Watches a model's first batches for a state that it carries from one batch to the next.

Such a state, like the hidden state of an RNN, belongs to particular rows of the batch. It no longer
fits once a machine's share of the batch changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from thinwire.base.warning import warn_once
from thinwire.trainers.rollouts import tensors_in

WATCHED_BATCHES = 4
RECURRENT_LAYERS = (nn.RNNBase, nn.RNNCellBase)
ROWS_CHANGE = (
    "the model carries a state from batch to batch, such as an RNN's hidden state, and this "
    "machine now gets other rows of each batch. The state does not fit these rows, so reset it "
    "whenever the size of the batch changes"
)
STARTS_ANEW = (
    "the model carries a state from batch to batch, such as an RNN's hidden state. This machine "
    "continues in the middle of an epoch, so its next batch gets the loop's initial state instead"
)


class CarriedStateWatch:
    """Detects a carried state, and warns if a machine's rows change. Its hooks last for one batch.

    A state is carried if a model gets one of its outputs of the previous batch as an input, or if
    a recurrent layer begins a batch with a state that is neither zero nor part of the graph.

    Attributes:
        is_carried: whether the model was seen to carry a state.
        is_watching: whether `batch_begins` has anything left to do.
        is_relevant: False once the model is known to carry no state; `rows_are` is then needless.
    """

    def __init__(self) -> None:
        self.is_carried = False
        self.is_watching = True
        self.is_relevant = True
        self._batches = 0
        self._hooks = ExitStack()
        self._earlier_outputs: set[StorageWeakRef] = set()
        self._outputs: set[StorageWeakRef] = set()
        self._called_layers: set[int] = set()
        self._assignment: object = None
        self._warning = ""

    def batch_begins(self, models: Iterable[nn.Module]) -> None:
        """Watches the forward passes of the next batch, until `passes_end` is called."""
        self.passes_end()
        self._batches += 1
        if self._batches > WATCHED_BATCHES:
            self.is_watching = False
            self.is_relevant = False
            return
        self._earlier_outputs = self._outputs
        self._outputs = set()
        self._called_layers = set()
        add = self._hooks.enter_context
        for model in models:
            if isinstance(model, torch.jit.ScriptModule):  # It refuses hooks.
                continue
            add(model.register_forward_pre_hook(self._model_begins, with_kwargs=True))
            add(model.register_forward_hook(self._model_ends, with_kwargs=True))
            for layer in model.modules():
                if isinstance(layer, RECURRENT_LAYERS):
                    add(layer.register_forward_pre_hook(self._layer_begins, with_kwargs=True))

    def passes_end(self) -> None:
        """Removes the hooks, so that the script can copy or pickle its model."""
        self._hooks.close()

    def rows_are(self, assignment: object) -> None:
        """Records a value that changes whenever this machine's rows of a full batch do."""
        if assignment != self._assignment:
            if self._assignment is not None:
                self._warning = ROWS_CHANGE
            self._assignment = assignment
            self._warn_if_due()

    def batches_are_skipped(self) -> None:
        """Records that this machine continues at a later batch, without that batch's state."""
        self._warning = STARTS_ANEW
        self._warn_if_due()

    def _model_begins(self, _: nn.Module, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        if torch.compiler.is_compiling() or not torch.is_grad_enabled():
            return
        if self._earlier_outputs & _storages_in([args, kwargs]):
            self._mark_as_carried()

    def _model_ends(self, _: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> None:
        if not torch.compiler.is_compiling():
            self._outputs |= _storages_in(output) - _storages_in([args, kwargs])

    def _layer_begins(self, layer: nn.Module, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        if torch.compiler.is_compiling() or not torch.is_grad_enabled():
            return
        # Only a layer's first call in a batch can get its state from the previous batch.
        if id(layer) in self._called_layers:
            return
        self._called_layers.add(id(layer))
        state = tensors_in([args[1:], kwargs.get("hx")])
        if any(not tensor.requires_grad and tensor.any() for tensor in state):
            self._mark_as_carried()

    def _mark_as_carried(self) -> None:
        self.is_carried = True
        self.is_watching = False
        self._warn_if_due()

    def _warn_if_due(self) -> None:
        if self.is_carried and self._warning:
            warn_once("carried-state", self._warning)


def _storages_in(values: Any) -> set[StorageWeakRef]:
    """Returns the storages of the tensors that may be a state. They survive a `detach`."""
    tensors: Iterable[Tensor] = tensors_in(values)
    states = (tensor for tensor in tensors if tensor.is_floating_point() and tensor.dim() > 1)
    return {StorageWeakRef(tensor.untyped_storage()) for tensor in states}  # type: ignore[no-untyped-call]
