"""Collects the config files that transformers and peft need, while the model is available."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.torch import COMPILED, own_modules
from thinwire.local_steps.worker.writes import is_quantized

NOTES = "thinwire.json"
"""The name of an internal file with notes for the export: "adapters" and "quantized"."""
KNOWN = ("config.json", "generation_config.json", NOTES)
"""All file names that `files_beside` may return."""
ADAPTER_CONFIG, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"


class Exported(dict[str, Tensor]):
    """A model's state dict, and the text of the files that are saved with it.

    Args:
        state: plain tensors by name.
        files: the text of each file by name, as returned by `files_beside`.
        whole: False if the state lacks frozen weights and some buffers, as a hub's state does.
    """

    def __init__(
        self, state: dict[str, Tensor], files: Mapping[str, str], whole: bool = True
    ) -> None:
        super().__init__(state)
        self.files, self.whole = files, whole


def files_beside(model: nn.Module) -> dict[str, str]:
    """Returns the text of each file that an export of this model needs, by file name.

    Args:
        model: a model of transformers or peft, wrapped or not; any other needs no such files.

    Example:
        >>> files_beside(nn.Linear(1, 1))
        {}
    """
    inner: Any = model
    # A scripted module does not keep its children in a real dict.
    while names := [
        name
        for name in ("module", COMPILED)
        if dict(own_modules(inner).items()).get(name) is not None
    ]:
        inner = own_modules(inner)[names[0]]
    notes: dict[str, Any] = {}
    if quantized := next((n for n, p in inner.named_parameters() if is_quantized(p)), None):
        notes["quantized"] = unwrapped_name(quantized)
    files: dict[str, str] = {}
    config: Any = getattr(inner, "config", None)
    if hasattr(inner, "peft_config"):
        # The weights of a model with adapters do not fit the model that its config describes.
        notes["adapters"] = {name: _adapter(inner, name) for name in inner.peft_config}
    elif hasattr(inner, "save_pretrained") and hasattr(config, "to_json_string"):
        held = {**json.loads(config.to_json_string()), "architectures": [type(inner).__name__]}
        files["config.json"] = json.dumps(held, indent=2, sort_keys=True) + "\n"
        if (generation := getattr(inner, "generation_config", None)) is not None:
            files["generation_config.json"] = generation.to_json_string()
    return files | ({NOTES: json.dumps(notes, sort_keys=True)} if notes else {})


def _adapter(model: Any, name: str) -> dict[str, Any] | None:
    """Returns an adapter's config, and a map from the keys in its file to the model's keys.

    Returns None if peft computes the tensors that it saves, as in prompt tuning.
    """
    peft, config = sys.modules["peft"], model.peft_config[name]
    named = [*model.named_parameters(remove_duplicate=False), *model.named_buffers()]
    state = {unwrapped_name(key): tensor for key, tensor in named}
    table = getattr(model, "get_input_embeddings", lambda: None)()
    # Not "auto": peft would ask the Hugging Face Hub for the base's vocabulary.
    embeddings = bool(getattr(getattr(table, "weight", None), "requires_grad", False))
    if config.is_prompt_learning:
        return None
    saved = peft.get_peft_model_state_dict(model, state, name, save_embedding_layers=embeddings)
    keys = {id(tensor): key for key, tensor in reversed(state.items())}
    if not all(id(tensor) in keys for tensor in saved.values()):
        return None
    # Adapters that were injected into a model of transformers are saved like those of a PeftModel.
    prefix = "" if isinstance(model, peft.PeftModel) else "base_model.model."
    # Peft keeps lists of modules as sets, whose order differs from process to process.
    text = json.dumps({**config.to_dict(), "inference_mode": True}, default=_listed)
    return {"config": json.loads(text), "keys": {prefix + k: keys[id(t)] for k, t in saved.items()}}


def _listed(value: Any) -> Any:
    return sorted(value) if isinstance(value, set) else str(value)
