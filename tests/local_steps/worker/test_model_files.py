"""What `thinwire export` writes of a run with adapters, peft loads."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

import thinwire as tw
from thinwire.cli.export import export

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]
ROWS = torch.arange(16).view(2, 8)


def base():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=32, num_hidden_layers=1, **sizes))


@pytest.mark.in_ci("bucket-{}")
@pytest.mark.parametrize("more", [{}, {"use_dora": True, "modules_to_save": ["lm_head"]}], ids=str)
@pytest.mark.parametrize("kept_in", ["snapshots", "bucket", "hub"])
def test_peft_loads_the_export(tmp_path: Path, kept_in: str, more: dict) -> None:
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], **more)
    model, run = peft.get_peft_model(base(), config), tmp_path / "run"
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    with ExitStack() as stack:
        group = tw.Bucket(run, 0, 1) if kept_in == "bucket" else None
        if kept_in == "hub":
            from tests.hub.live_hub import HubSettings, live

            settings = HubSettings(H=2, exchange=tw.Hub(downlink=tw.Exact()))
            group = tw.HubGroup(
                stack.enter_context(live(run, model=model, settings=settings)).address
            )
        inner = torch.optim.AdamW(trained.values(), lr=0.05)
        optimizer = tw.LocalSGD(model, inner, group=group, **tw.qsparse_local_sgd(H=2))
        with tw.Snapshots(run if group is None else tmp_path / "own") as snapshots:
            snapshots.resume(model, optimizer)
            for _ in range(6):
                optimizer.zero_grad()
                model(input_ids=ROWS, labels=ROWS).loss.backward()
                optimizer.step()
                snapshots.after_step()
        export(str(run), tmp_path / "out")
        optimizer.leave()
    loaded = peft.PeftModel.from_pretrained(base(), tmp_path / "out")
    with torch.no_grad():
        ours, theirs, before = (m.eval()(input_ids=ROWS).logits for m in (model, loaded, base()))
    assert torch.equal(ours, theirs)
    assert not torch.allclose(ours, before, atol=1e-3)
