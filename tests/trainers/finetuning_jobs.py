"""Fine-tuning as users write it, on a tiny language model, by two ranks of a process group."""

from __future__ import annotations

import gc
import os
import runpy
import socket
import struct
import sys
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from accelerate import Accelerator
from datasets import Dataset
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, Trainer
from trl import DPOConfig, DPOTrainer, KTOConfig, KTOTrainer, SFTConfig, SFTTrainer

import thinwire as tw
from tests.integration.groups.loop_jobs import values
from tests.integration.groups.trainer_jobs import launched
from tests.integration.groups.ways import Me
from thinwire.accelerate import skip_broadcast
from thinwire.base.private_apis.torch import collectives
from thinwire.huggingface import ThinwireCallback
from thinwire.lightning import ThinwireStrategy

METHOD = tw.qsparse_local_sgd(H=4)


def base(width: int = 16) -> Any:
    torch.manual_seed(0)
    shape = {"hidden_size": width, "intermediate_size": 2 * width, "num_attention_heads": 2}
    ends = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1}
    return LlamaForCausalLM(LlamaConfig(vocab_size=64, num_hidden_layers=1, **shape, **ends))


def lora(width: int = 16, seed: int = 0) -> Any:
    model = base(width)
    torch.manual_seed(seed)
    return get_peft_model(model, LoraConfig(r=2, task_type="CAUSAL_LM"))


def tokenizer() -> Any:
    words = {"<pad>": 0, "<end>": 1, "<unk>": 2} | {f"w{i}": i for i in range(3, 64)}
    plain = Tokenizer(models.WordLevel(words, "<unk>"))
    plain.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=plain, pad_token="<pad>", eos_token="<end>")


def rows(count: int = 64) -> list[dict[str, torch.Tensor]]:
    texts = 3 + (torch.arange(count)[:, None] + torch.arange(8)) % 60
    return [{"input_ids": text, "labels": text} for text in texts]


def arguments(me: Me, kind: Any = SFTConfig, **more: Any) -> Any:
    usual = {"max_steps": 4, "save_strategy": "no", "logging_steps": 100, "learning_rate": 1e-2}
    return kind(
        str(me.folder / "out"), use_cpu=True, bf16=False, report_to=[], disable_tqdm=True,
        per_device_train_batch_size=4, **usual | more,
    )  # fmt: skip


def received() -> int:
    """Returns the bytes that this process's open TCP connections have received."""
    total = 0
    for handle in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if str(handle.readlink()).startswith("socket:"):
                with socket.socket(fileno=os.dup(int(handle.name))) as own:
                    info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                total += struct.unpack_from("Q", info, 128)[0]
    return total


class Module(pl.LightningModule):
    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def training_step(self, batch: Any, _: int) -> Any:
        return self.model(**batch).loss

    test_step = training_step

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=0.1)


def fit(model: Any, data: Any, **end: int) -> Any:
    trainer = pl.Trainer(
        accelerator="cpu", devices=2, strategy=ThinwireStrategy(**METHOD), logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
        plugins=[TorchElasticEnvironment()], **end,
    )  # fmt: skip
    trainer.fit(Module(model), DataLoader(data, 4))
    return trainer


def starts(me: Me, trainer: str, adapters: bool, skips: bool = True) -> dict[str, Any]:
    launched(me)
    # Each rank has made other adapters, and both have the same base.
    model = lora(256, seed=me.rank) if adapters else base(256)
    if trainer == "Trainer":
        rounds = ThinwireCallback(**METHOD)
        Trainer(model, arguments(me), train_dataset=rows(), callbacks=[rounds]).train()
    elif trainer == "Lightning":
        held = fit(model, rows(), max_steps=4)
        held.test(Module(model), DataLoader(rows(4), 2), verbose=False)
    else:
        accelerator = Accelerator(cpu=True)
        if skips:
            skip_broadcast(accelerator)
        held = tw.attach(
            *accelerator.prepare(model, Module(model).configure_optimizers()), **METHOD
        )
    size = sum(p.nbytes for p in model.parameters())
    found = {"share": received() / size, "model": hash(tuple(values(model.parameters())))}
    dist.barrier()
    return found


def sft(me: Me, weighted: bool) -> dict[str, Any]:
    launched(me)
    weights, sent = [], []

    class Counted(SFTTrainer):
        def compute_loss(self, model: Any, inputs: Any, **more: Any) -> Any:
            before, own = collectives(), torch.tensor(1.0 + me.rank)
            weights.append(float(own / self.accelerator.gather(own).sum()) if weighted else 1.0)
            loss = weights[-1] * super().compute_loss(model, inputs, **more)
            sent.append(collectives() - before)
            return loss

    data = Dataset.from_list([{"input_ids": row["input_ids"].tolist()} for row in rows()])
    Counted(
        lora(), arguments(me), train_dataset=data, processing_class=tokenizer(),
        callbacks=[ThinwireCallback(**METHOD)],
    ).train()  # fmt: skip
    return {"weights": weights, "sent": sent}


def kto(me: Me) -> list[float]:
    launched(me)
    data = [
        {"prompt": f"w{3 + n} w5", "completion": f" w{40 - n} w7", "label": n % 2 == 0}
        for n in range(32)
    ]
    trainer = KTOTrainer(
        lora(), args=arguments(me, KTOConfig, learning_rate=0.1), processing_class=tokenizer(),
        train_dataset=Dataset.from_list(data), callbacks=[ThinwireCallback(**METHOD)],
    )  # fmt: skip
    gather, sizes = trainer.accelerator.gather, []

    def counted(value: Any) -> Any:
        sizes.append((gathered := gather(value)).numel() // value.numel())
        return gathered

    trainer.accelerator.gather = counted
    trainer.train()
    return sizes


def reference_follows(me: Me, every: int) -> list[float]:
    launched(me)
    data = [{"prompt": f"w{3 + n}", "chosen": f" w{40 - n}", "rejected": " w9"} for n in range(32)]
    args = arguments(me, DPOConfig, max_steps=8, sync_ref_model=True, ref_model_sync_steps=every)
    trainer = DPOTrainer(
        base(), base(), args=args, processing_class=tokenizer(),
        train_dataset=Dataset.from_list(data), callbacks=[ThinwireCallback(**METHOD)],
    )  # fmt: skip
    trainer.train()
    return values(trainer.ref_model.parameters())


def unequal_data(me: Me, trainer: str) -> None:
    launched(me)
    data, model = rows((64, 112)[me.rank]), lora()
    if trainer == "Lightning":
        fit(model, data, max_epochs=1)
    elif trainer == "Trainer":
        args = arguments(me, max_steps=-1, num_train_epochs=1)
        Trainer(model, args, train_dataset=data, callbacks=[ThinwireCallback(**METHOD)]).train()
    else:
        optimizer, loader = Module(model).configure_optimizers(), DataLoader(data, 4)
        accelerator = Accelerator(cpu=True)
        tw.attach(*accelerator.prepare(model, optimizer, loader)[:2], **METHOD)


def own_disk(me: Me) -> list[float]:
    """Trains all weights, stops, and resumes from a folder that the other rank does not see."""
    launched(me)
    os.environ |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "GROUP_RANK": str(me.rank)}
    own = me.folder / f"machine{me.rank}"
    for steps, checkpoint in ((4, None), (8, str(own / "checkpoint-4"))):
        args = arguments(
            me, max_steps=steps, save_strategy="steps", save_steps=4, save_on_each_node=True
        )
        model, args.output_dir = base(), str(own)
        trainer = Trainer(model, args, train_dataset=rows(), callbacks=[ThinwireCallback(**METHOD)])
        trainer.train(resume_from_checkpoint=checkpoint)
    assert (own / "checkpoint-8" / "model.safetensors").exists()
    return values(model.parameters())


def loss_with_weights(me: Me) -> list[float]:
    launched(me)
    model, scale = lora(), torch.nn.Parameter(torch.ones(()))

    class Scaled(Trainer):
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            return scale * model(**inputs).loss

    optimizer = torch.optim.SGD([scale, *(p for p in model.parameters() if p.requires_grad)], 0.01)
    Scaled(
        model, arguments(me), train_dataset=rows(), optimizers=(optimizer, None),
        callbacks=[ThinwireCallback(**METHOD)],
    ).train()  # fmt: skip
    return values([scale, *model.parameters()])


def backward(model: Any, number: int) -> None:
    text = rows()[number]["input_ids"][None]
    model.zero_grad()
    model(input_ids=text, labels=text).loss.backward()


def adapters_in_turns(me: Me, turns: str) -> dict[str, list[float]]:
    me.group()
    model = lora()
    model.add_adapter("other", LoraConfig(r=2))
    adapters = {name: p for name, p in model.named_parameters() if "lora" in name}
    inner = torch.optim.SGD(adapters.values(), lr=0.1)
    optimizer = tw.LocalSGD(model, inner, **METHOD)
    for step, turn in enumerate(turns):
        model.set_adapter({"d": "default", "o": "other"}[turn])
        backward(model, 2 * step + me.rank)
        optimizer.step()
    optimizer.sync()
    tasks = ("default", "other")
    return {t: values(p for n, p in adapters.items() if f"lora_B.{t}" in n) for t in tasks}


def inner_optimizer(me: Me, kind: str, attach: bool) -> None:
    me.group()
    model = base()

    class Averaging(torch.optim.SGD):
        def step(self, closure: Any = None) -> None:
            dist.all_reduce(model.lm_head.weight.grad)

    inner = {"SGD": torch.optim.SGD, "Averaging": Averaging}.get(kind)
    if inner is None:
        inner = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    else:
        inner = inner(model.parameters(), lr=0.1)
    optimizer = (tw.attach if attach else tw.LocalSGD)(model, inner, **tw.qsparse_local_sgd(H=1))
    for step in range(2):
        backward(model, 2 * step + me.rank)
        (inner if attach else optimizer).step()


def example(me: Me, steps: int) -> dict[str, Any]:
    disk, printed = me.folder / f"machine-{me.rank}", StringIO()
    base().save_pretrained(disk / "base")
    tokenizer().save_pretrained(disk / "base")
    os.chdir(disk)
    launched(me)
    sys.argv = ["lora.py", "--model=base", f"--steps={steps}"]
    if me.way == "process group":
        os.environ |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    elif me.way == "hub":
        sys.argv += [f"--hub={me.address}", f"--rank={me.rank}"]
    else:
        sys.argv += [f"--bucket={me.folder / 'bucket'}", f"--rank={me.rank}"]
    me.meet("ready")
    with redirect_stdout(printed):
        names = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "lora.py"))
    saved = load_file(disk / names["out"] / "adapter" / "adapter_model.safetensors")
    held = [p for _, p in sorted(names["model"].named_parameters()) if p.requires_grad]
    return {
        "saved": values(saved[name] for name in sorted(saved)),
        "held": values(held),
        "printed": printed.getvalue(),
        "rounds": names["rounds"].rounds.round,
    }


gc.freeze()
