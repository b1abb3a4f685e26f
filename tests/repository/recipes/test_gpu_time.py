"""The scale models of GPU jobs charge the codec's launches."""

from types import SimpleNamespace

import pytest
import torch

from bench import launches
from bench.lan import gpu_time
from bench.scoreboard.jobs import JOBS, ScaledJob
from tests.sync.in_memory import Exchange
from thinwire.sync.reducer.mean import GradientMean


@pytest.mark.parametrize(("bits", "seconds"), [(4, 0.001), (1, 0.02)])
def test_the_buckets_of_a_step_together_take_the_time_of_its_launches(bits, seconds) -> None:
    means = [GradientMean([torch.zeros(256, 256) for _ in range(3)]) for _ in range(2)]
    for p in (p for mean in means for p in mean.params):
        p.grad = torch.ones_like(p)
    queued = []
    stream = SimpleNamespace(queue=queued.append)
    encode = gpu_time.charged(GradientMean.encode, 0.0, (0.001, 0.02), stream)
    means[0].encode = encode.__get__(means[0])
    Exchange(means, bits).run()
    assert sum(queued) == pytest.approx(seconds)


def test_each_job_with_a_gpus_queue_names_a_model_whose_launches_are_counted() -> None:
    jobs = [job for job in JOBS.values() if isinstance(job, ScaledJob) and job.fixed]
    assert {job.model for job in jobs} <= launches.MODELS.keys()
