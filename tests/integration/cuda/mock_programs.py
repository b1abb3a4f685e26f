"""Small programs for `test_mock.py`: `mock_programs.py NAME` runs the function of that name."""

from __future__ import annotations

import os
import sys
import threading
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist

from tests.helpers.waiting import until
from tests.integration.cuda import mock
from thinwire import kernels
from thinwire.kernels import selfcheck
from thinwire.kernels.gpu import pending, support, vectors

RANK = int(os.environ.get("RANK", "0"))
CARD = torch.device("cuda", RANK)


def connect() -> None:
    torch.cuda.set_device(CARD)
    dist.init_process_group("nccl", device_id=CARD)


def host_address_in_an_operation() -> None:
    torch.ones(3, device=CARD) + torch.ones(3)


def host_address_in_a_fused_optimizer() -> None:
    p = torch.ones(3, device=CARD)
    torch._fused_sgd_(
        [p], [torch.ones(3)], [], weight_decay=0, momentum=0, lr=0.1, dampening=0, nesterov=False,
        maximize=False, is_first_step=True,
    )  # fmt: skip


def host_address_in_a_triton_kernel() -> None:
    support.launch(support.group_of, 1, torch.ones(3, device=CARD), torch.ones(3))


def host_address_in_a_table() -> None:
    pending.Places.of([torch.ones(3)], CARD)


def host_address_in_a_collective() -> None:
    connect()
    # A tensor that claims to be on the card, as a stale or miscomputed address does.
    memory = torch.ones(4)
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), CARD, 16)
    dist.all_reduce(torch.empty(0, device=CARD).set_(storage))


def kernel_that_is_not_computed() -> None:
    with suppress(RuntimeError):  # A test must fail even if the program hides the error.
        torch.cuda._sleep(1)


def thread_on_the_card_of_another_rank() -> None:
    def leave_a_stream() -> None:
        # This selects the thread's earlier card again, and a new thread has card 0.
        with torch.cuda.stream(stream):
            pass

    connect()
    stream = torch.cuda.Stream()
    (thread := threading.Thread(target=leave_a_stream)).start()
    thread.join()
    dist.barrier()
    dist.destroy_process_group()


def ranks_on_one_card() -> None:
    dist.init_process_group("nccl", device_id=torch.device("cuda:0"))
    dist.all_reduce(torch.ones(1, device="cuda:0"))


def collectives_of_other_kinds() -> None:
    connect()
    x = torch.ones(4, device=CARD)
    dist.broadcast(x, 0) if RANK else dist.all_reduce(x)
    torch.cuda.synchronize()


def collectives_of_other_sizes() -> None:
    connect()
    dist.all_reduce(torch.ones(4 + RANK, device=CARD))
    torch.cuda.synchronize()


def collectives_of_other_types() -> None:
    connect()
    dist.all_reduce(torch.ones(4, device=CARD, dtype=(torch.float32, torch.int32)[RANK]))
    torch.cuda.synchronize()


def more_than_the_card_has() -> None:
    held = [torch.empty(40 << 20, dtype=torch.uint8, device=CARD)]
    print("free MiB:", torch.cuda.mem_get_info()[0] >> 20)
    held.append(torch.empty_like(held[0]))


def collectives() -> None:
    """Compares NCCL with Gloo, in each collective and type, on all ranks and on some."""

    def results(group: dist.ProcessGroup, device: torch.device, dtype: torch.dtype) -> list:
        N, first = group.size(), dist.get_global_rank(group, 0)
        own, found = (torch.arange(2 * N) + 3 * RANK).to(device, dtype), []
        for op in (dist.ReduceOp.SUM, dist.ReduceOp.MAX, dist.ReduceOp.MIN):
            dist.all_reduce(x := own.clone(), op, group)
            found.append(x)
        dist.broadcast(sent := own.clone(), first, group)
        dist.reduce(summed := own.clone(), first, group=group)
        dist.all_gather(gathered := [torch.empty_like(own) for _ in range(N)], own, group)
        dist.reduce_scatter(part := torch.empty_like(own[:2]), list(own.chunk(N)), group=group)
        dist.all_to_all_single(turned := torch.empty_like(own), own, group=group)
        at_first = [torch.empty_like(own) for _ in range(N)] if first == RANK else None
        dist.gather(own, at_first, first, group)
        found += [sent, *gathered, part, turned, *([summed, *at_first] if at_first else [])]
        return [x.tolist() for x in found]

    torch.cuda.set_device(CARD)
    dist.init_process_group("cpu:gloo,cuda:nccl", device_id=CARD)
    for ranks in ([0, 1, 2], [1, 2]):
        group = dist.new_group(ranks)
        for dtype in (torch.float32, torch.bfloat16, torch.float16, torch.int64) * (RANK in ranks):
            assert results(group, CARD, dtype) == results(group, torch.device("cpu"), dtype), dtype
    dist.destroy_process_group()


def collective_that_waits() -> None:
    connect()
    x, begun = torch.ones(1, device=CARD), Path("begun")
    until(lambda: RANK == 0 or begun.exists(), 120)
    work = dist.all_reduce(x, async_op=True)
    if RANK == 0:
        assert not work.is_completed()
        assert x.item() == 1
        begun.touch()
    work.wait()
    assert (x + 0).item() == 2
    dist.destroy_process_group()


def copies() -> None:
    began = mock.copied()
    x = torch.ones(1000).to(CARD)
    assert mock.copied() - began == (4000, 0)
    (x + x).clone().sum().item()
    assert mock.copied() - began == (4000, 4)
    x[torch.arange(10)].to("cpu", torch.bfloat16, non_blocking=True)
    assert mock.copied() - began == (4080, 24)


def interpreted_kernels() -> None:
    """Runs the self-check, and shows that it would notice if the kernels did nothing."""
    assert kernels.device_failure(CARD) == ""
    vectors.launch = lambda *given, **constants: None
    assert selfcheck.fault(kernels.active(CARD), lambda t: t.to(CARD, copy=True)) != ""


if __name__ == "__main__":
    globals()[sys.argv[1]]()
