"""What must hold after every simulated run, whatever its faults."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from itertools import combinations, pairwise, product

import torch

from tests.integration.simulator.cluster import Cluster, Decided
from tests.integration.simulator.data import READ_AHEAD
from tests.integration.simulator.machine import Machine
from tests.integration.simulator.script import Attempt, Script
from thinwire.base.schedules import H_at, Stages
from thinwire.cli.join.hangs import HANG_TIMEOUT
from thinwire.errors import ConfigError

RETURN_SECONDS = 120.0
RETURN_MODELS = 3
RETURN_ROUNDS = 3
"""A healthy machine's update counts again within these seconds, plus the time in which so many
models cross the slowest link for each other machine, plus the local steps of so many rounds."""
SYNCHRONOUS_REACH = 3
"""A fault amid an exchange may cost parts of that step, and of the next."""
SILENT_SECONDS = 30.0
"""A longer wait must be logged."""
WAIT_SECONDS = HANG_TIMEOUT + 120.0
WAIT_MODELS = 20
"""A member waits for at most these seconds, plus the time of so many models on the slowest link."""
MAX_STEPS_BEHIND = 4
"""A group takes at most so many steps, or a second's, before it gives way to a better model."""


class Violation(AssertionError):
    """A run has broken an invariant. The text has its seed and its timeline."""


def check(cluster: Cluster) -> None:
    """Raises a `Violation` unless all invariants hold."""
    if found := list(violations(cluster)):
        seed = cluster.scenario.seed
        problems = "\n".join(f"  - {each}" for each in found)
        raise Violation(
            f"seed {seed}:\n{problems}\n\n{cluster.scenario}\n\n{cluster.timeline}\n\n"
            f"seed {seed}:\n{problems}"
        )


def violations(cluster: Cluster) -> Iterator[str]:
    history = History(cluster)
    yield from _all_end(cluster)
    if cluster.scenario.sync != "updates":
        yield from _members_agree(cluster)
        yield from _survivors_stay_together(cluster)
        yield from _waits_are_logged_and_end(cluster)
        yield from _the_most_advanced_model_wins(cluster)
    if cluster.scenario.window:
        yield from _split_steps_hold(cluster)
        return
    yield from _one_model(cluster, history)
    yield from _shards_cover_each_epoch(cluster)
    for machine in cluster.machines:
        yield from _updates_count_once(cluster, history, machine)
        yield from _data_is_accounted_for(cluster, history, machine)
        yield from _takes_part_again(cluster, history, machine)


class History:
    """The rounds that led to the final model. A lost store may have held others."""

    def __init__(self, cluster: Cluster) -> None:
        self.rounds: dict[int, Decided] = {}
        decided = [each for round in cluster.decided.values() for each in round]
        last = max(decided, key=lambda each: each.time, default=None)
        while last is not None:
            run, round = last.manifest.of
            self.rounds[round] = last
            earlier = [each for each in cluster.decided[round - 1] if each.manifest.of[0] == run]
            after = last.manifest.after
            last = next((e for e in reversed(earlier) if after in (None, e.manifest.digest)), None)

    @property
    def last_time(self) -> float:
        return max((each.time for each in self.rounds.values()), default=0.0)

    def is_of_run(self, script: Script) -> bool:
        """Returns False for a script of an earlier run, which was lost with all who had it."""
        runs = {each.manifest.of[0] for each in self.rounds.values()}
        return not runs or script.optimizer is None or script.protocol.fingerprint in runs

    def counted(self, machine: Machine, attempt: Attempt) -> set[int]:
        """Returns the rounds in which an update of this attempt counts."""
        return {
            round
            for round, data in attempt.updates
            if round in self.rounds and self.rounds[round].manifest.holds(machine.number, data)
        }

    def last_counted_step(self, machine: Machine, script: Script) -> int:
        steps = (attempt.step for attempt in script.attempts if self.counted(machine, attempt))
        return max(steps, default=script.first_step)

    def share_of_data(self, cluster: Cluster) -> float:
        """Returns the part of the epoch's batches that is in the model."""
        batches = {
            (machine.number, step)
            for machine in cluster.machines
            for script in machine.scripts
            for step in range(script.first_step, self.last_counted_step(machine, script))
        }
        return len(batches) / (len(cluster.machines) * cluster.scenario.steps)


def _all_end(cluster: Cluster) -> Iterator[str]:
    starts = (0, 1) if cluster.scenario.window else (1,)  # It may come after the end.
    for machine in cluster.machines:
        errors = [each for each in machine.errors if "has come too late" not in str(each)]
        if not machine.is_done:
            yield f"machine {machine.number} has not ended after {cluster.scheduler.now:.0f} s"
        elif not cluster.struck and (errors or len(machine.scripts) not in starts):
            yield f"machine {machine.number} has failed or started again without any fault"


def _one_model(cluster: Cluster, history: History) -> Iterator[str]:
    last = [
        (machine.number, script) for machine in cluster.machines for script in machine.scripts[-1:]
    ]
    # After SIGTERM a script may have given up its last round, and its launcher says so.
    finished = [(n, script) for n, script in last if script.saved and not script.got_sigterm]
    saved = [(n, script.saved) for n, script in finished if history.is_of_run(script)]
    if not cluster.is_done:
        return
    if not cluster.struck and len(saved) < len(cluster.machines):
        yield f"only machines {[number for number, _ in saved]} have saved a model"
    reference = saved[0][1] if saved else {}
    try:
        reference = cluster.export()
    except ConfigError as error:
        # A listener that is lost at the very end takes the only stored model with it.
        if cluster.store.names("state") or not _has_lost_store(cluster):
            yield f"the run's model cannot be exported: {error}"
    for number, weights in saved:
        if not all(torch.equal(weights[name], reference[name]) for name in reference):
            yield f"machine {number} has saved another model than the run's"


def _members_agree(cluster: Cluster) -> Iterator[str]:
    for (group, index, _), found in cluster.exchanges.items():
        if len(found) > 1:
            yield f"after exchange {index} of group {group}, steps and weights are {sorted(found)}"
    scripts = [script for machine in cluster.machines for script in machine.scripts]
    rounds_alike = not any(each.rounding for each in cluster.scenario.machines)
    if rounds_alike and any(getattr(script, "repairs", 0) for script in scripts):
        yield "weights have needed a repair"
    if "gets a new state" in str(cluster.timeline):
        yield "a member has needed a new state"
    saved = [script for script in scripts if script.saved]
    if not all(script.saved["trained"].isfinite().all() for script in saved):
        yield "a saved model is not finite"
    for first, second in pairwise(saved if not cluster.struck else ()):
        if not first.saved["trained"].equal(second.saved["trained"]):
            yield f"machines {first.rank} and {second.rank} have saved different weights"


def _survivors_stay_together(cluster: Cluster) -> Iterator[str]:
    """Two machines without a fault that have shared a step share all later ones."""
    faults = cluster.struck
    if any(f.kind == "partition" and cluster.machines[f.machine].listens for f in faults):
        return  # It takes all links down.
    splits = [{fault.machine, *fault.others} for fault in faults if fault.kind == "split"]
    struck = {fault.machine for fault in faults if fault.kind != "split"}
    sound = [m for m in cluster.machines if m.number not in struck and len(m.scripts) == 1]
    for pair in combinations(sound, 2):
        is_split = any(len({m.number in side for m in pair}) > 1 for side in splits)
        if is_split or not any(m.listens or m.hardware.is_reachable for m in pair):
            continue
        first, second = (machine.scripts[0].taken for machine in pair)
        has_shared = False
        for step in sorted(first.keys() & second.keys()):
            if first[step].was_ended or second[step].was_ended:
                break  # A machine that has stood by until the run's end completes its step alone.
            is_shared = first[step].exchange == second[step].exchange is not None
            if has_shared and not is_shared:
                yield f"machines {[m.number for m in pair]} have trained step {step} separately"
                break
            has_shared |= is_shared


def _waits_are_logged_and_end(cluster: Cluster) -> Iterator[str]:
    scenario = cluster.scenario
    bound = WAIT_SECONDS + WAIT_MODELS * len(scenario.machines) * scenario.crossing_seconds()
    for machine in cluster.machines:
        if any(f.kind == "pause" and f.machine == machine.number for f in cluster.struck):
            continue  # It cannot log while it stands still.
        own = (line for line in cluster.timeline.lines if line.who == machine.node.name)
        times = [line.time for line in own if line.text.startswith("log: ")]
        for call, began, ended in (wait for script in machine.scripts for wait in script.waits):
            what = (
                f"machine {machine.number} has waited in {call} from {began:.0f} s to {ended:.0f} s"
            )
            if ended - began > SILENT_SECONDS and not any(began <= t <= ended for t in times):
                yield f"{what} in silence"
            # A machine that stands by waits in `meet` for as long as the others train.
            if ended - began > bound and call != "meet":
                yield f"{what}; the bound is {bound:.0f} s"


def _the_most_advanced_model_wins(cluster: Cluster) -> Iterator[str]:
    machines = cluster.scenario.machines
    most = MAX_STEPS_BEHIND + len(machines) / min(each.step_seconds for each in machines)
    for script in (script for machine in cluster.machines for script in machine.scripts):
        if script.steps_behind > most * max(1, len(cluster.struck)):
            yield f"machine {script.rank} has ignored a better model in {script.steps_behind} steps"


def _split_steps_hold(cluster: Cluster) -> Iterator[str]:
    """Each sample of each step is in the kept model once, or was in a lost round."""
    scenario = cluster.scenario
    scripts = [script for machine in cluster.machines for script in machine.scripts]
    finished = [script for script in scripts if script.saved and not script.got_sigterm]
    gone = {fault.machine for fault in cluster.struck if fault.kind == "departure"}
    # Without the listener, only a script that has had the model can continue.
    has_failed = any(script.first_step_at and script.has_failed for script in scripts)
    is_stranded = scenario.listener in gone and not has_failed
    if cluster.is_done and not (any(script.saved for script in scripts) or is_stranded):
        yield "no machine has finished the training"
    # A round is under way during its own steps, and those that overlap its exchange.
    manifests = [each.manifest for decided in cluster.decided.values() for each in decided]
    stages = [stage for manifest in manifests for stage in manifest.stages or ()]
    reach = max([8, *(H + math.ceil(1.5 * late) for _, H, late, *_ in stages)])
    if scenario.sync != "updates":
        reach = SYNCHRONOUS_REACH
    if scenario.epoch:  # A loader's workers have cut further batches by then.
        reach += READ_AHEAD
    lost = {near for step in cluster.troubled_steps for near in range(step - reach, step + reach)}
    for script in finished:
        samples = script.windows.in_model
        if twice := sorted({step for (step, _), count in samples.items() if count > 1}):
            yield f"the model of machine {script.rank} has samples of steps {twice} twice"
        every = product(range(scenario.steps), range(scenario.window))
        missing = {step for step, item in every if not samples[step, item]}
        # A machine whose weights are replaced has computed its first gradient in vain.
        missing -= set() if scenario.same_weights else {0}
        if unexplained := sorted(missing - lost):
            yield f"the model of machine {script.rank} lacks samples of steps {unexplained}"
    together = [s for s in finished if s.optimizer is not None and not s.protocol.state.is_alone]
    has_warned = any("no running machine has" in line.text for line in cluster.timeline.lines)
    for first, second in pairwise(together):
        is_same = torch.equal(first.saved["trained"], second.saved["trained"])
        # A machine that has finished alone may have taken its model with it.
        is_lost = first.protocol.state.base != second.protocol.state.base and has_warned
        if first.protocol.fingerprint == second.protocol.fingerprint and not (is_same or is_lost):
            yield f"machines {first.rank} and {second.rank} have saved different models"


def _shards_cover_each_epoch(cluster: Cluster) -> Iterator[str]:
    scenario = cluster.scenario
    if not scenario.epoch or cluster.struck or not cluster.is_done:
        return
    seen = Counter(each for m in cluster.machines for each in m.scripts[-1].shards.seen)
    every = product(range(scenario.epochs), range(scenario.epoch))
    if missing := [each for each in every if not seen[each]]:
        yield f"no machine has had the batches {missing}"
    # Only the last group of an epoch is padded.
    last = max(sum(plan.shares) for plan in cluster.machines[0].scripts[-1].shards.plans)
    if twice := [
        each for each, count in seen.items() if count > 1 and each[1] < scenario.epoch - last
    ]:
        yield f"several machines have had the batches {twice}"


def _has_lost_store(cluster: Cluster) -> bool:
    return any(fault.kind in ("lost listener", "lost folder") for fault in cluster.struck)


def _updates_count_once(cluster: Cluster, history: History, machine: Machine) -> Iterator[str]:
    for script in machine.scripts:
        counted = [sorted(history.counted(machine, attempt)) for attempt in script.attempts]
        for index, (attempt, rounds) in enumerate(zip(script.attempts, counted, strict=True)):
            what = f"the update of machine {machine.number} at step {attempt.step}"
            if len(rounds) > 1:
                yield f"{what} counts twice, in rounds {rounds}"
            elif rounds and attempt.residual == "kept" and any(counted[index + 1 :]):
                yield f"{what} counts in round {rounds[0]}, and again from its residual"
            elif not rounds and attempt.residual == "sent" and not _has_lost_store(cluster):
                yield f"{what} has left the residual, but counts in no round"


def _data_is_accounted_for(cluster: Cluster, history: History, machine: Machine) -> Iterator[str]:
    """Each batch is in the model, died with its script, or came after the run had ended."""
    steps = cluster.scenario.steps
    if cluster.scenario.epoch:  # How many steps its epochs take depends on the plans.
        steps = max((script.step for script in machine.scripts), default=0)
    for script in machine.scripts:
        counted = history.last_counted_step(machine, script)
        has_reason = script.saved is None or script.got_sigterm or script.ended_at_step is not None
        if counted < script.step and not (has_reason or _has_lost_store(cluster)):
            lost = f"steps {counted + 1} to {script.step}"
            yield f"machine {machine.number} has trained on {lost} in vain"
    counted = max((history.last_counted_step(machine, s) for s in machine.scripts), default=0)
    if cluster.is_done and not cluster.struck and counted < steps:
        yield f"without a fault, {steps - counted} batches of machine {machine.number} are left out"
    # A script that learns of the end warns by itself; else the launcher must.
    knows = any(script.ended_at_step is not None for script in machine.scripts)
    knows = knows or {"old-run", "uneven-end"} & cluster.timeline.warnings(machine.node.name)
    if cluster.is_done and counted < steps and not (knows or _has_lost_store(cluster)):
        yield f"{steps - counted} batches of machine {machine.number} are left out without a word"


def return_bound(cluster: Cluster) -> float:
    """Returns the seconds within which a healthy machine must take part again."""
    scenario = cluster.scenario
    manifests = [each.manifest for round in cluster.decided.values() for each in round]
    schedules = [Stages().then(each.stages) for each in manifests[-1:] if each.stages]
    H = max((stage.H for each in schedules for stage in each.chosen), default=0)
    H = max(H, H_at(Stages() if scenario.H == "auto" else scenario.H, 0))
    steps = RETURN_ROUNDS * H * max(each.step_seconds for each in scenario.machines)
    models = RETURN_MODELS * (len(scenario.machines) - 1) * scenario.crossing_seconds()
    return RETURN_SECONDS + models + steps


def _takes_part_again(cluster: Cluster, history: History, machine: Machine) -> Iterator[str]:
    if any(
        m.is_done and not history.is_of_run(s) for m in cluster.machines for s in m.scripts[-1:]
    ):
        return  # A new run waits for a machine that has finished the lost one.
    times = sorted(
        each.time
        for each in history.rounds.values()
        if machine.number in each.manifest.ranks and each.time > cluster.healthy_since
    )
    # A run that has ended has no use for it, and a script that has ended has nothing to add.
    end = history.last_time
    if not cluster.is_done:
        end = cluster.scheduler.now
    if machine.is_done and machine.scripts and machine.scripts[-1].saved:
        end = min(end, machine.scripts[-1].exited_at)
    bound = return_bound(cluster)
    for since, until in zip([cluster.healthy_since, *times], [*times, end], strict=True):
        if until - since > bound:
            yield (
                f"machine {machine.number} is healthy, but takes no part from {since:.0f} s to "
                f"{until:.0f} s; the bound is {bound:.0f} s"
            )
            return
