"""What `Snapshots.export` writes of a model of transformers is loaded by `from_pretrained`."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.slow


@pytest.mark.filterwarnings("default")
def test_an_exported_model_is_loaded_by_name_of_its_folder(tmp_path) -> None:
    shape = transformers.GPT2Config(
        vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    model = transformers.GPT2LMHeadModel(shape)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=2))
    text = torch.arange(16).view(2, 8)
    with tw.Snapshots(tmp_path / "runs") as snapshots:
        snapshots.resume(model, optimizer)
        for _ in range(2):
            optimizer.zero_grad()
            model(input_ids=text, labels=text).loss.backward()
            optimizer.step()
        snapshots.export(tmp_path / "out")
    again = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert type(again) is type(model)
    trained = dict(model.named_parameters())
    assert all(torch.equal(p, trained[name]) for name, p in again.named_parameters())
