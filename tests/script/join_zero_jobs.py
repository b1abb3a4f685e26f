"""Scripts with DeepSpeed on one machine each, as `thinwire run --join` runs them."""

from __future__ import annotations

import os
from functools import partialmethod
from itertools import islice

os.environ["DS_ACCELERATOR"] = "cpu"

import deepspeed
import deepspeed.runtime.zero.muon.muon_optimizer  # Each engine would, and take seconds.
import torch
import torch.distributed as dist
import transformers.trainer
from accelerate import DistributedType, PartialState
from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint
from torch import nn
from transformers import LlamaConfig, LlamaForCausalLM

import thinwire as tw
from tests.script import join_jobs
from tests.script.join_jobs import BATCH, ROWS, X, Y, batches, until
from thinwire.script import prefix
from thinwire.script.libraries.torch import follower
from thinwire.script.rounds import ScriptRounds

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled.
BF16 = {"bf16": {"enabled": True}}


class Net(nn.Module):
    """Has a table, a scalar, a frozen tensor, and rows that two ranks divide and do not."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.scale = nn.Embedding(33, 32), nn.Parameter(torch.tensor(1.0))
        self.layers = nn.Sequential(nn.Linear(32, 40), nn.Tanh(), nn.Linear(40, 5))
        self.layers[2].bias.requires_grad_(False)

    def forward(self, rows):
        noise = self.table(rows % 33) / 8
        scores = self.scale * self.layers(X[rows].to(noise) + noise)
        return nn.functional.cross_entropy(scores.float(), Y[rows])


def enter(me, sizes, **options):
    machine, rank = join_jobs.enter(me, sizes, **options)
    if not dist.is_initialized():
        os.environ |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
        os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    prefix.in_deepspeed(deepspeed.runtime.engine)
    return machine, rank


def config_of(stage, **more):
    zero = {"stage": stage, "reduce_bucket_size": 4096, "allgather_bucket_size": 4096}
    zero |= {"stage3_param_persistence_threshold": 256, "sub_group_size": 512}
    zero |= {"stage3_gather_16bit_weights_on_model_save": True, **more.pop("zero", {})}
    plain = {"train_micro_batch_size_per_gpu": BATCH, "gradient_clipping": 0.0}
    return {**plain, "zero_optimization": zero, **more}


def made(stage, lr=0.01, **config):
    """Returns an engine, or DDP for the stage None; the real optimizer; and a step."""
    model = Net()
    trained = [p for p in model.parameters() if p.requires_grad]
    groups = [{"params": [p for p in trained if (p.dim() == 2) == each]} for each in (True, False)]
    optimizer = torch.optim.AdamW(
        [groups[0], {**groups[1], "weight_decay": 0}], lr, weight_decay=0.3
    )
    if stage is None:
        engine = nn.parallel.DistributedDataParallel(model)
    else:
        engine, *_ = deepspeed.initialize(None, model, optimizer, config=config_of(stage, **config))

    def step(rows, factor=1.0):
        engine.train()
        if stage is None:
            optimizer.zero_grad()
            engine(rows).backward()
            optimizer.step()
        else:
            engine.backward(factor * engine(rows))
            engine.step()

    return engine, optimizer, step


def listed(state):
    return torch.cat([state[name].float().flatten() for name in sorted(state)]).tolist()


def saved(engine, folder):
    """Returns the weights, once it has seen that both ways to save give the same."""
    if not isinstance(engine, deepspeed.DeepSpeedEngine):
        return listed(engine.module.state_dict())
    engine.save_16bit_model(str(folder))
    engine.save_checkpoint(str(folder))
    weights = listed(torch.load(folder / "pytorch_model.bin"))
    if "Zero" in type(engine.optimizer).__name__:  # DeepSpeed converts no others.
        state = get_fp32_state_dict_from_zero_checkpoint(str(folder))
        # ZeRO-1 leaves frozen tensors out.
        assert listed({**torch.load(folder / "pytorch_model.bin"), **state}) == weights
    dist.barrier()
    return weights


def score(engine):
    engine.eval()
    with torch.no_grad():
        return float(engine(torch.arange(256)))


def loop(me, sizes, stages, looks=(5, 17), overflows=None, steps=22, plain=False, **config):
    machine, _ = enter(me, sizes)
    if plain:
        outer = tw.isoloco()["outer"] if plain == "evened" else tw.Average()
        mean = {"compressor": tw.Identity(), "outer": outer}
        ScriptRounds.__init__ = partialmethod(ScriptRounds.__init__, **mean)
    engine, _, step = made(stages[machine], **config)
    folder, loader, seen = me.folder / f"out-{machine}", batches("sampler"), []
    if stages[machine] is not None:
        assert len(engine.deepspeed_io(torch.utils.data.TensorDataset(X))) == len(loader)
    for number, rows in enumerate(islice(loader, steps)):
        step(rows, torch.inf if (machine, number) == overflows else 1.0)
        if number in looks:
            seen.append((saved(engine, folder), score(engine)))
            assert saved(engine, folder) == seen[-1][0]
    follower().end(60.0)
    skipped = getattr(engine, "skipped_steps", 0)
    return {"end": saved(engine, folder), "seen": seen, "loss": score(engine), "skipped": skipped}


def resumed(me, sizes, stages, start):
    machine, _ = enter(me, sizes)
    engine, _, step = made(stages[machine], **BF16)
    folder = me.folder / f"out-{machine}"
    if start:
        engine.load_checkpoint(str(folder))
    first = saved(engine, folder)
    for rows in islice(batches("sampler"), start, start + 10):
        step(rows)
    return {
        "first": first,
        "end": saved(engine, folder),
        "taken": follower().rounds[0].script_steps,
    }


def returns(me, sizes, stage):
    """The last machine starts at step 0 when the other is at step 16."""
    machine, _ = enter(me, sizes)
    (engine, optimizer, step), loader, rates = made(stage), batches("sampler"), {}
    len(loader)
    engine.lr_scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    optimizer.register_step_pre_hook(
        lambda *_: rates.update({engine.global_steps: optimizer.param_groups[0]["lr"]})
    )
    until(lambda: not machine or (me.folder / "run/lists/3").exists())
    for number, rows in enumerate(islice(loader, 28)):
        step(rows)
        if not machine:
            let_return(me, number)
    follower().end(60.0)
    end = saved(engine, me.folder / f"out-{machine}")
    return {"end": end, "rates": list(rates.values()), "next": engine.get_lr()}


def let_return(me, step):
    """Lets the first machine train alone, and wait for the other after four rounds."""
    if step == 0:
        (me.folder / "goodbye").write_text("left")
        (me.folder / "run/rounds/0").mkdir(parents=True)
        (me.folder / "goodbye").rename(me.folder / "run/rounds/0/1.1.left")
    if step == 16:
        until(lambda: any(me.folder.glob("run/rounds/4/1.*.here")))


def gathers(me):
    _, rank = enter(me, (2,))
    engine, _, step = made(3)
    for rows in islice(batches("sampler"), 3):
        step(rows)
        with deepspeed.zero.GatheredParameters(list(engine.parameters())):
            rank or engine.module.state_dict()


def pipeline(me):
    enter(me, (1,))
    deepspeed.init_distributed("gloo")
    model = deepspeed.PipelineModule([nn.Linear(32, 5)], 1, loss_fn=nn.CrossEntropyLoss())
    optimizer = torch.optim.AdamW(model.parameters())
    engine, *_ = deepspeed.initialize(None, model, optimizer, config=config_of(0))
    engine.train_batch(iter([(X[:BATCH], Y[:BATCH])]))


def in_trainer(me, sizes, stages, late=False, stop=None, resume=None, **options):
    machine, _ = enter(me, sizes, **options)
    # Without a GPU, Accelerate takes each rank of DeepSpeed for the only one.
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    prefix.in_transformers(transformers.trainer)
    folder, schedule = me.folder / f"out-{machine}", {"type": "WarmupLR", "params": {}}
    schedule["params"] = {"warmup_max_lr": 0.01, "warmup_num_steps": 40}
    config = config_of(stages[machine], gradient_accumulation_steps=2, gradient_clipping=1.0)
    args = transformers.TrainingArguments(
        str(folder), per_device_train_batch_size=BATCH, max_steps=26 if late else 14,
        gradient_accumulation_steps=2, learning_rate=0.01, warmup_steps=40 * late, report_to=[],
        eval_strategy="steps", eval_steps=5, save_steps=5, disable_tqdm=True,
        load_best_model_at_end=not late,
        deepspeed=config | ({"scheduler": schedule} if late else {}),
    )  # fmt: skip
    torch.manual_seed(0)
    sides = {"vocab_size": 33, "hidden_size": 16, "intermediate_size": 32}
    shape = LlamaConfig(
        **sides, num_hidden_layers=1, num_attention_heads=2, tie_word_embeddings=True
    )
    texts = [(row + torch.arange(6)) % 33 for row in range(ROWS)]
    data = [{"input_ids": text, "labels": text} for text in texts]

    class Story(transformers.TrainerCallback):
        def on_step_begin(self, *_, **__):
            until(lambda: not (late and machine) or (me.folder / "run/lists/3").exists())

        def on_step_end(self, args, state, control, **_):
            if late and not machine:
                let_return(me, state.global_step - 1)
            if state.global_step == stop:
                raise InterruptedError

    trainer = transformers.Trainer(
        LlamaForCausalLM(shape), args, None, data, data[:16], callbacks=[Story()]
    )
    trainer.train(resume)
    assert trainer.model_wrapped.zero_optimization_stage() == stages[machine]
    scores = [each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each]
    end = saved(trainer.model_wrapped, folder / "end")
    return {"end": end, "scores": scores, "rate": trainer.model_wrapped.get_lr()}


def ends_by_destroying(me):
    """torch stops NCCL before the last round, and a later collective raises."""
    enter(me, (2, 1))
    _, _, step = made(3)
    for rows in islice(batches("sampler"), 5):
        step(rows)
    dist.ProcessGroup.allreduce = dist.ProcessGroup.alltoall_base = None
    (rounds,) = follower().rounds
    dist.destroy_process_group()
    return rounds.round
