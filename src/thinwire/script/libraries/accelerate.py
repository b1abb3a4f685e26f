"""Patches Accelerate, in join mode."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader

from thinwire.script.libraries.torch import Call, machine_data, patch


def install(module: Any) -> None:
    """Records how each loader that an `Accelerator` prepares distributes batches to the ranks."""

    # Sharding depends on this: if the first rank reads for all, it takes several batches in a step.
    @patch(module.Accelerator, "prepare_data_loader")
    def prepare_data_loader(prepare: Call, accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        loader = prepare(accelerator, *args, **kwargs)
        if isinstance(loader, DataLoader):
            role = machine_data().roles.of(getattr(loader, "base_dataloader", loader))
            role.prefetches_last_batch = True
            if accelerator.split_batches:
                role.read_mode = "split"
            elif type(loader).__name__ == "DataLoaderDispatcher":
                role.read_mode = "dispatched"
        return loader
