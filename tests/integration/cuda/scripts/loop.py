"""A training loop of its own with DDP, FSDP2 or ZeRO, which evaluates, saves and resumes."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from common import BATCH, LOCAL_RANK, RANK, STEPS, Net, digest, parser, pause, report, texts
from torch import Tensor, nn
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, DistributedSampler

CARD = torch.device("cuda", LOCAL_RANK)
SKIPS_AT, EVALUATES_AT, SAVES_AT = 3, 10, 14
"""The first lies just before a round, and the others lie amid late rounds."""
ADAMW = {"lr": 0.01, "weight_decay": 0.1}


class Ddp:
    """DDP with float16 and a `GradScaler`, which skips a step that overflows."""

    is_sharded = False

    def __init__(self, net: Net) -> None:
        self.net = net.to(CARD)
        self.model = nn.parallel.DistributedDataParallel(net, device_ids=[CARD])
        self.optimizer = torch.optim.AdamW(net.parameters(), **ADAMW, fused=True)
        self.scaler = torch.amp.GradScaler(init_scale=256)

    def step(self, words: Tensor, factor: float) -> Tensor:
        with torch.autocast("cuda", torch.float16):
            loss = self.model(words)
        self.scaler.scale(factor * loss).backward()
        self.scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.net.parameters(), 1.0)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        return loss

    def save(self, out: Path) -> None:
        parts = [each.state_dict() for each in (self.model, self.optimizer, self.scaler)]
        torch.save([parts, torch.cuda.get_rng_state()], out / f"checkpoint-{RANK}.pt")

    def load(self, out: Path) -> None:
        parts, draws = torch.load(out / f"checkpoint-{RANK}.pt", "cpu")
        for each, state in zip((self.model, self.optimizer, self.scaler), parts, strict=True):
            each.load_state_dict(state)
        torch.cuda.set_rng_state(draws)

    def weights(self, out: Path) -> dict[str, Tensor]:
        # As many scripts do before they save. The last round then finds the ranks apart.
        return (self.net.cpu() if RANK == 0 else self.net).state_dict()


class Fsdp2:
    """FSDP2 with bfloat16; the script itself skips a step whose gradient is not finite."""

    is_sharded = True

    def __init__(self, net: Net, offload: bool) -> None:
        policies = {"mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32)}
        if offload:
            policies["offload_policy"] = CPUOffloadPolicy()
        for module in (net.hidden, net.head, net):
            fully_shard(module, **policies)
        self.net = self.model = net
        self.optimizer = torch.optim.AdamW(net.parameters(), **ADAMW)

    def step(self, words: Tensor, factor: float) -> Tensor:
        (factor * (loss := self.model(words))).backward()
        is_finite = self.net.head[1].weight.grad.to_local().isfinite().all().to(CARD)
        dist.all_reduce(is_finite, dist.ReduceOp.MIN)
        if is_finite:
            self.optimizer.step()
        self.optimizer.zero_grad()
        return loss

    def _state(self) -> dict:
        model, optimizer = states.get_state_dict(self.model, self.optimizer)
        return {"model": model, "optimizer": optimizer}

    def save(self, out: Path) -> None:
        dcp.save(self._state(), checkpoint_id=out / "checkpoint")

    def load(self, out: Path) -> None:
        dcp.load(state := self._state(), checkpoint_id=out / "checkpoint")
        states.set_state_dict(
            self.model, self.optimizer, model_state_dict=state["model"],
            optim_state_dict=state["optimizer"],
        )  # fmt: skip

    def weights(self, out: Path) -> dict[str, Tensor]:
        return {name: t.to(CARD).full_tensor() for name, t in self.model.state_dict().items()}


class Zero:
    """DeepSpeed with bfloat16, which skips a step that overflows."""

    def __init__(self, net: Net, stage: int, offload: bool) -> None:
        import deepspeed

        # The default buckets have 500 M entries, and small tensors would stay whole.
        zero = {"stage": stage, "reduce_bucket_size": 4096, "allgather_bucket_size": 4096}
        zero["stage3_param_persistence_threshold"] = 256
        zero["stage3_gather_16bit_weights_on_model_save"] = True
        if offload:
            zero["offload_optimizer"] = {"device": "cpu", "pin_memory": True}
        if offload and stage == 3:
            zero["offload_param"] = {"device": "cpu", "pin_memory": True}
        config = {
            "train_micro_batch_size_per_gpu": BATCH,
            "bf16": {"enabled": True, "check_grad_overflow": True},
            "gradient_clipping": 1.0,
            "zero_optimization": zero,
            "zero_force_ds_cpu_optimizer": False,  # Its own Adam would have to be compiled.
        }
        optimizer = torch.optim.AdamW(net.parameters(), **ADAMW)
        self.model, *_ = deepspeed.initialize(None, net, optimizer, config=config)
        self.net, self.is_sharded = net, stage == 3

    def step(self, words: Tensor, factor: float) -> Tensor:
        self.model.backward(factor * (loss := self.model(words)))
        self.model.step()
        return loss

    def save(self, out: Path) -> None:
        self.model.save_checkpoint(str(out))

    def load(self, out: Path) -> None:
        self.model.load_checkpoint(str(out))

    def weights(self, out: Path) -> dict[str, Tensor]:
        if not self.is_sharded:
            return self.net.state_dict()
        self.model.save_16bit_model(str(out))
        dist.barrier(device_ids=[LOCAL_RANK])
        return torch.load(out / "pytorch_model.bin", "cpu")


def score(way: Ddp | Fsdp2 | Zero) -> float:
    way.model.eval()
    with torch.no_grad():
        loss = (way.model if way.is_sharded else way.net)(texts(256, seed=1).to(CARD)).item()
    way.model.train()
    return loss


def fill_card(free: int) -> Tensor:
    """Returns a tensor beside which the card has only so many bytes more than a step has needed."""
    return torch.empty(torch.cuda.mem_get_info()[0] - free, dtype=torch.uint8, device=CARD)


def main() -> None:
    options = parser()
    options.add_argument("way", choices=["ddp", "fsdp2", "zero1", "zero2", "zero3"])
    options.add_argument("--offload", action="store_true")
    options.add_argument("--overflow-on", type=int, help="this rank's loss overflows once")
    options.add_argument("--device-id", action="store_true", help="NCCL connects at once")
    options.add_argument("--steps", type=int, default=STEPS)
    options.add_argument("--width", type=int, default=64)
    options.add_argument("--lr", type=float, default=ADAMW["lr"])
    options.add_argument("--free-mib", type=int, help="what is left of rank 0's card after a step")
    options.add_argument("--card-mib", type=int, help="all that this process may use of its card")
    options.add_argument("--other-weights", action="store_true", help="as from another file")
    options.add_argument("--freeze", action="store_true", help="the table does not train")
    args = options.parse_args()
    ADAMW["lr"] = args.lr

    torch.cuda.set_device(CARD)
    if args.card_mib:
        total = torch.cuda.get_device_properties(CARD).total_memory
        torch.cuda.set_per_process_memory_fraction((args.card_mib << 20) / total)
    dist.init_process_group("nccl", device_id=CARD if args.device_id else None)
    net = Net(args.width)
    net.table.requires_grad_(not args.freeze)
    if args.other_weights:
        with torch.no_grad():
            net.table.weight.neg_()
            net.hidden[-1].weight.neg_()
    if args.way == "ddp":
        way = Ddp(net)
    elif args.way == "fsdp2":
        way = Fsdp2(net, args.offload)
    else:
        way = Zero(net, int(args.way[-1]), args.offload)
    data = texts(8192)
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data), pin_memory=True)

    scores, first, ballast = [score(way)], 0, []
    if args.resume:
        way.load(args.out)
        first = SAVES_AT
    for step, words in islice(enumerate(loader, 1), first, args.steps):
        overflows = (RANK, step) == (args.overflow_on, SKIPS_AT)
        loss = way.step(words.to(CARD, non_blocking=True), torch.inf if overflows else 1.0)
        if (RANK, step) == (0, 2) and args.free_mib:
            ballast.append(fill_card(args.free_mib << 20))
        if step % 4 == 0:  # As for a log. A rank that has missed a round would hang here.
            dist.all_reduce(loss.detach(), dist.ReduceOp.AVG)
        if step == EVALUATES_AT and (RANK == 0 or way.is_sharded):
            score(way)
        if step == SAVES_AT:
            way.save(args.out)
            dist.barrier(device_ids=[LOCAL_RANK])
        if step == args.pause_at:
            pause(args.out)
    scores.append(score(way))
    report(args.out, RANK, scores=scores, model=digest(way.weights(args.out)))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
