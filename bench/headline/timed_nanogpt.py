"""Runs train.py of the nanoGPT in the working folder, and scores the checkpoint that it saves."""

import hashlib
import json
import runpy
import time
from pathlib import Path

import numpy as np
import torch

found = {}


def note_first_step(*_):
    if torch.is_grad_enabled():
        found["began"] = time.time()
        hook.remove()


hook = torch.nn.modules.module.register_module_forward_pre_hook(note_first_step)
names = runpy.run_path("train.py", run_name="__main__")
found["saved"] = time.time()  # Its best checkpoint may be an earlier one.

file = Path(names["out_dir"], "ckpt.pt")
weights = torch.load(file)["model"]
model = names["GPT"](names["gptconf"]).eval()
model.load_state_dict(weights)
text = torch.tensor(np.fromfile(f"{names['data_dir']}/val.bin", np.uint16).astype(np.int64))
windows = text.unfold(0, names["block_size"] + 1, names["block_size"])
with torch.no_grad():
    sums = [len(w) * model(w[:, :-1], w[:, 1:].contiguous())[1] for w in windows.split(64)]
found["loss"] = float(sum(sums)) / len(windows)
found["printed"] = float(names["losses"]["val"])
found["model"] = hashlib.sha256(b"".join(t.numpy().tobytes() for t in weights.values())).hexdigest()
Path("found.json").write_text(json.dumps(found))
