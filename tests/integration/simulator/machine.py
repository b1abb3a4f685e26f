"""A simulated machine: its disk, its link, and the loop around `thinwire run`."""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from tests.integration.simulator.network import Link
from tests.integration.simulator.peer_port import LISTENER, PeerPort
from tests.integration.simulator.peers import PeerNetwork
from tests.integration.simulator.scenario import Fault
from tests.integration.simulator.scheduler import Node, Process, Thread
from tests.integration.simulator.script import Script, ScriptCheckpoint
from tests.integration.simulator.stores import (
    UPDATE,
    BucketStore,
    Client,
    Listener,
    Objects,
    PortStore,
)
from tests.integration.simulator.synchronous import SynchronousScript
from thinwire.base.store import Store
from thinwire.cli.join.failover import DEPUTY, Failover
from thinwire.cli.join.host import Admission, Claim
from thinwire.cli.join.launcher import Launcher
from thinwire.cli.join.options import JoinOptions, registry_for
from thinwire.cli.join.port_keeper import PortKeeper
from thinwire.cli.join.registry import Registry
from thinwire.cli.join.resize import settle_size
from thinwire.cli.signals import Interrupted
from thinwire.coordination.machine.channel import STOPPING, Channel, ClusterView, Status
from thinwire.errors import ConfigError, ThinwireError
from thinwire.transport.listener.address import Address, Deputy
from thinwire.transport.listener.connection import SILENCE
from thinwire.transport.listener.messages import Follow

if TYPE_CHECKING:
    from tests.integration.simulator.cluster import Cluster

RESTART_SECONDS = 2.0
"""The pause of the manual's restart loop."""
SLOWDOWN = 5.0
SLOWDOWN_OF_STRAGGLER = 40.0
"""Of a slow spell."""


@dataclass
class Disk:
    """What survives a machine's processes: a listener's folder, a checkpoint, and caches."""

    folder: Objects
    checkpoint: ScriptCheckpoint | None = None
    caches: dict[int, Objects] = field(default_factory=dict)
    claims: dict[int, Claim] = field(default_factory=dict)
    peer_folders: dict[int, Objects] = field(default_factory=dict)
    deputies: list[str] = field(default_factory=list)

    def cache_of(self, run: int) -> Objects:
        return self.caches.setdefault(run, Objects(lambda name, data: None))


class MemoryChannel(Channel):
    """The channel between a launcher and its script."""

    def __init__(self) -> None:
        self._flags: dict[str, str] = {}
        self._view = ClusterView({})
        self._status: Status | None = None

    def mark(self, flag: str, text: str = "") -> None:
        self._flags[flag] = text

    def unmark(self, flag: str) -> None:
        self._flags.pop(flag, None)

    def has(self, flag: str) -> bool:
        return flag in self._flags

    def text_of(self, flag: str) -> str:
        return self._flags.get(flag, "")

    def publish(self, view: ClusterView) -> None:
        self._view = view

    def view(self) -> ClusterView:
        return self._view

    def report(self, status: Status) -> None:
        self._status = Status(**vars(status))

    def status(self) -> Status | None:
        return self._status


class Command:
    """One start of the script, as its launcher sees it."""

    def __init__(self, machine: Machine, launcher: Process) -> None:
        self.channel = MemoryChannel()
        self.stopped_by = 0
        self.last_line = ""
        self.script: Script | None = None
        self._machine = machine
        self._launcher = launcher
        self._code = -signal.SIGKILL
        self._error = ""

    @property
    def is_running(self) -> bool:
        return self.script is not None and self.script.process.is_alive

    def run(self, admission: Admission) -> int:
        machine = self._machine
        process = machine.new_process("script")
        kind = Script if machine.scenario.sync == "updates" else SynchronousScript
        self.script = script = kind(machine, process, self.channel, admission)
        machine.scripts.append(script)
        if len(machine.scripts) > 1:
            machine._cluster.note_trouble()
        machine.log(f"the script starts at step {script.step}")
        self._launcher.on_exit.append(process.kill)
        process.on_exit.append(self._note_exit)
        process.start_thread(self._main, "main")
        self._launcher.wait_until(lambda: not process.is_alive)
        return self._code

    def _main(self) -> None:
        try:
            self._code = self.script.run()
        except ThinwireError as error:
            self._code = 1
            self.script.has_failed = True
            self._error = f"{type(error).__name__}: {error}"
            self._machine.fail(f"the script fails: {self._error}", error)
        self.script.process.kill()

    def _note_exit(self) -> None:
        self.script.exited_at = self._machine.node.scheduler.now
        self._machine.log(f"the script ends at step {self.script.step}, with code {self._code}")

    def signal(self, number: int) -> None:
        self.channel.mark(STOPPING, str(int(number)))
        if self.is_running and not self.script.handle(number):
            self._code = -number
            self.kill()
        self._machine.node.notify()

    def kill(self) -> None:
        if self.script is not None:
            self.script.process.kill()

    def training_has_failed(self) -> bool:
        return bool(self._error)

    def has_died(self, process: int) -> bool:
        return False

    def inputs(self) -> bytes:
        return b""

    def error(self) -> str:
        return self._error


class Machine:
    """Is the `Host` and the `Port` of its launcher, and suffers the faults that name it.

    Attributes:
        scripts: each start of its script.
        is_done: whether its loop has ended.
        step_seconds: of its last step.
        received_before_fault: the bytes that its link had received when its last fault struck.
        on_call: is told of each of its store calls.
        errors: those with which its scripts and launchers have failed.
    """

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.number = number
        self.scenario = scenario = cluster.scenario
        self.hardware = hardware = scenario.machines[number]
        self.status_interval = scenario.status_interval
        # No two clocks agree.
        self.node = Node(cluster.scheduler, f"machine {number}", 1e4 * (1 + number))
        self.link = Link(hardware.mbit * 1e6 / 8, hardware.latency)
        self.disk = Disk(cluster.new_store())
        self.listener: Listener | None = None
        self.scripts: list[Script] = []
        self.errors: list[ThinwireError] = []
        self.is_done = False
        self.models = cluster.models
        self.exchanges = cluster.exchanges
        self.step_seconds = hardware.step_seconds
        self.received_before_fault = 0.0
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._processes: list[Process] = []
        self._launcher: Thread | None = None
        self._successor: Process | None = None
        self._command: Command | None = None
        self._network: PeerNetwork | None = None
        self._is_claimed = False
        self._away_seconds = RESTART_SECONDS
        self._spell_began = 0.0
        self._hangs_until = self._slow_until = self._outage_until = 0.0
        self._faults = [fault for fault in scenario.faults if fault.machine == number]
        self._furthest_step = 0
        self._deadlocked: Process | None = None
        self.on_call: Callable[[Process, str, str], None] = lambda process, kind, name: None
        self._scheduler.after(hardware.starts_at, self._start_launcher)

    @property
    def listens(self) -> bool:
        return self.scenario.listener == self.number

    def log(self, text: str) -> None:
        self._cluster.timeline.add(self.node.name, text)

    def fail(self, text: str, error: ThinwireError) -> None:
        self.errors.append(error)
        self.log(text)

    def new_process(self, name: str) -> Process:
        process = Process(self.node, name, self._cluster.new_seed())
        self._processes = [*(each for each in self._processes if each.is_alive), process]
        return process

    def power_off(self) -> None:
        for process in self._processes:
            process.kill()

    def open_store(
        self,
        process: Process,
        follow: Follow | None = None,
        deputy: Callable[[], Deputy | None] | None = None,
        has_faults: bool = True,
    ) -> Store:
        """Returns a client. By default it follows the deputy that the script is told of."""
        cluster = self._cluster
        deputy = deputy or (self._command.channel.deputy if self._command else lambda: None)

        def on_call(process: Process, kind: str, name: str, is_after: bool) -> None:
            is_local = (found := deputy()) is not None and found.is_own
            if has_faults:
                self._on_call(process, kind, name, is_after, is_local)
            else:
                self._check_outage(process)

        client = Client(process, self.link, cluster.network, cluster.weights, on_call, cluster.cuts)
        client.free_bytes = self.scenario.free_bytes
        if self.scenario.listener is None:
            return BucketStore(client, cluster.bucket, cluster.bucket_link)
        return PortStore(client, lambda: self.port_of(deputy()), follow)

    def port_of(self, deputy: Deputy | None) -> Listener | None:
        """Returns a deputy's port or the listener's; None if the call is refused."""
        cluster = self._cluster
        if deputy is None:
            return cluster.machines[self.scenario.listener].listener
        port = cluster.peer_ports[deputy.target]
        owner = next(each for each in cluster.machines if each.node is port.node)
        return None if owner is not self and owner._has_outage else port

    def open_network(self, process: Process) -> PeerNetwork:
        self._network = PeerNetwork(self._cluster, self, process, self._command.channel)
        return self._network

    def on_message(self, process: Process, name: str, is_after: bool) -> None:
        self._on_call(process, "create", name, is_after)

    # The loop around `thinwire run`.

    def _start_launcher(self) -> None:
        if self._cluster.is_abandoned(self):
            self.log("the run is over and its listener has gone, so the user ends this loop")
            self._end_loop()
            return
        process = self.new_process("launcher")
        process.on_exit.append(self._launcher_has_exited)
        self._launcher = process.start_thread(lambda: self._launch(process), "main")

    def _launch(self, process: Process) -> None:
        try:
            code = self._run_machine(process)
        except Interrupted as stop:
            code = stop.code
        except ConfigError as error:
            code = 2
            self.fail(f"the launcher fails: {error}", error)
        self.log(f"the launcher exits with {code}")
        if code == 0:
            self._end_loop()
        process.kill()

    def _end_loop(self) -> None:
        self.is_done = True
        if self._cluster.is_done:
            self._scheduler.stop()

    def _run_machine(self, process: Process) -> int:
        """Does what `thinwire.cli.join.machine.run_machine` does."""
        scenario = self.scenario
        N = scenario.numbers
        options = JoinOptions(
            "/run", Address.of("0.0.0.0:7077"), 0 if scenario.is_elastic else self.number, N,
            own_data=False, restarts=scenario.restarts,
            numbering="elastic" if scenario.is_elastic else "user",
        )  # fmt: skip
        if not self.listens:
            failover = None
            if scenario.listener is not None:
                port = PeerPort(self._cluster, self, process)
                failover = Failover(LISTENER, port, process, self._deputy_at_start())
            store = self.open_store(process, deputy=failover.deputy if failover else None)
            registry = registry_for(options, store, process)
            options = replace(options, where=str(store), listen=None)
            return Launcher(options, registry, self, failover).run(None)
        registry = registry_for(options, self.disk.folder, process)
        settle_size(registry, decides=True)
        self._is_claimed = False
        process.wait_until(lambda: self.listener is None or not self.listener.is_open)
        self.listener = Listener(self.disk.folder, self.link, process)
        keeper = PortKeeper(self, Registry(self.disk.folder, None, process), self.number)
        return Launcher(options, registry, self).run(keeper)

    def _deputy_at_start(self) -> str:
        """Returns a deputy that this machine remembers and reaches, if the listener is away."""

        def answers(port: Listener | None) -> bool:
            is_open = port is not None and port.is_open and port.is_public
            return is_open and not self._cluster.cuts.is_cut((self.node, port.node))

        if answers(self.port_of(None)):
            return ""
        ports = ((target, self.port_of(Deputy(target))) for target in self.disk.deputies)
        return next((t for t, port in ports if answers(port) and port.objects.get(DEPUTY)), "")

    def _launcher_has_exited(self) -> None:
        self._launcher = self._command = None
        if not self.is_done and not self._cluster.is_closed:
            self._cluster.trouble_until(self._away_seconds)
            self._scheduler.after(self._away_seconds, self._start_launcher)
        self._away_seconds = RESTART_SECONDS

    def command_checksum(self, seed: int) -> int:
        return 1

    def earlier_checksum(self, seed: int) -> int:
        return 1

    def changed_input(self, record: bytes, progress: str) -> str:
        return ""

    def claims(self, seed: int) -> list[Claim]:
        return [self.disk.claims[seed]] if seed in self.disk.claims else []

    def remember(self, seed: int, claim: Claim) -> None:
        self.disk.claims[seed] = claim

    @contextmanager
    def new_command(self) -> Iterator[Command]:
        self._command = Command(self, self._launcher.process)
        yield self._command

    def has_folder(self) -> bool:
        return True

    def successor_may_serve(self) -> bool:
        return self._is_claimed

    def hand_over(self, machines: list[int]) -> None:
        self.log(f"a successor keeps the port open for machines {machines}")
        self._is_claimed = True
        process = self.new_process("successor")

        def succeed() -> None:
            process.wait_until(lambda: not self.listener.is_open)
            self.listener = Listener(self.disk.folder, self.link, process)
            PortKeeper(
                self, Registry(self.disk.folder, None, process), self.number
            ).serve_as_successor()
            process.kill()

        process.start_thread(succeed, "main")

    # The script's work.

    def compute_step(self, process: Process, fraction: float) -> None:
        """Takes the time of a fraction of a step's forward and backward passes."""
        self._begin_bad_spell_if_due()
        is_slow = self._scheduler.now < self._slow_until
        slowdown = SLOWDOWN_OF_STRAGGLER if self.scenario.straggler == self.number else SLOWDOWN
        self.step_seconds = fraction * self.hardware.step_seconds * (slowdown if is_slow else 1)
        process.sleep(self.step_seconds)
        while (left := self._hangs_until - self._scheduler.now) > 1e-9:
            process.sleep(left)
        if process is self._deadlocked:
            process.wait_until(lambda: False)

    def _begin_bad_spell_if_due(self) -> None:
        spells = self.hardware.bad_spells
        if spells is not None and self._scheduler.now >= self._spell_began + spells.every:
            self._spell_began = self._scheduler.now
            self._change_link(slowdown=spells.slowdown)
            self._scheduler.after(spells.seconds, lambda: self._change_link(slowdown=1.0))

    def has_stepped(self, script: Script) -> None:
        self._furthest_step = max(self._furthest_step, script.step)
        if script.first_step_at is None:
            self._cluster.network.update()
            script.first_step_at = self._scheduler.now
            script.link_at_first_step = replace(self.link)
            self.log(f"the script has taken its first step, step {script.step}")

    def has_lost(self, steps: range) -> None:
        """Takes the steps that a script has run through, and whose state a fault has cut off."""
        if self._cluster.struck:
            self._cluster.troubled_steps.update(steps)

    def has_posted(self, name: str, data: bytes) -> None:
        """Takes an update that has reached the store."""
        script = self.scripts[-1]
        # A call that an earlier attempt has given up may still reach the store.
        attempt = script.attempt_of_frame.get(data, script.attempts[-1])
        attempt.updates.append((int(UPDATE.fullmatch(name)[1]), data))

    # Faults.

    def arm(self, fault: Fault) -> None:
        """Adds a fault to a run that is under way."""
        self._faults.append(fault)

    @property
    def _has_outage(self) -> bool:
        return self._scheduler.now < self._outage_until and not self.listens

    def _check_outage(self, process: Process) -> None:
        if self._has_outage:
            process.sleep(1e-3)
            raise ConnectionError("the network is unreachable")

    def _on_call(
        self, process: Process, kind: str, name: str, is_after: bool, is_local: bool = False
    ) -> None:
        if is_after:
            self.on_call(process, kind, name)
        if not is_local:
            self._check_outage(process)
        for index, fault in enumerate(self._faults):
            if fault.step > self._furthest_step or fault.is_after != is_after:
                continue
            # A listener's launcher reads its folder directly, so its script's calls count.
            if fault.counts == "launcher" and not self.listens:
                counts = process.name == "launcher"
            else:
                counts = process.name == "script" and (fault.counts != "writes" or kind == "create")
            if not counts:
                continue
            if fault.calls:
                self._faults[index] = replace(fault, calls=fault.calls - 1)
                continue
            del self._faults[index]
            when = "after" if is_after else "before"
            self.log(
                f"FAULT: {fault.kind} for {fault.seconds:g} s, {when} the {process.name}'s call "
                f"{kind} {name}"
            )
            self._strike(fault)
            process.check_alive()
            return

    def _strike(self, fault: Fault) -> None:
        now = self._scheduler.now
        self._cluster.struck.append(fault)
        self._cluster.note_trouble()
        self.received_before_fault = self.link.received
        self._cluster.trouble_until(fault.seconds)
        if fault.is_silent or fault.kind == "split":
            nodes = [self.node, *(self._cluster.machines[each].node for each in fault.others)]
            seconds = math.inf if fault.kind == "departure" else fault.seconds
            self._cluster.cuts.separate(nodes, seconds)
        if fault.kind == "lost folder":
            self._cluster.bucket.remove(list(self._cluster.bucket.data))
        if fault.kind in ("kill", "empty disk", "lost listener", "lost folder"):
            self._away_seconds = fault.seconds
            self.power_off()
            if fault.kind != "kill":
                self.disk = Disk(self._cluster.new_store())
        elif fault.kind == "departure":
            self._end_loop()
            self.power_off()
        elif fault.kind == "partition":
            for machine in self._cluster.machines if self.listens else [self]:
                machine._outage_until = max(machine._outage_until, now + fault.seconds)
        elif fault.kind == "crash" and self._command is not None:
            self._command.kill()
        elif fault.kind == "SIGTERM":
            self._away_seconds = fault.seconds
            self._terminate()
        elif fault.kind == "pause":
            self._pause(fault.seconds)
        elif fault.kind == "hang":
            self._hangs_until = now + fault.seconds
        elif fault.kind == "deadlock":
            self._deadlocked = self.scripts[-1].process
            self._deadlocked.on_exit.append(lambda: self._cluster.trouble_until(RESTART_SECONDS))
        elif fault.kind == "slow steps":
            self._slow_until = now + fault.seconds
        elif fault.kind == "slow link":
            self._change_link(slowdown=SLOWDOWN)
            self._scheduler.after(fault.seconds, lambda: self._change_link(slowdown=1.0))
        elif fault.kind in ("failed call", "outage"):
            if fault.kind == "outage":
                self._outage_until = now + fault.seconds
            raise ConnectionError("the connection was reset")

    def _terminate(self) -> None:
        if self._command is not None and self._command.is_running:
            self._command.stopped_by = signal.SIGTERM
            self._command.signal(signal.SIGTERM)
        else:
            self._scheduler.after(0.0, self._interrupt_launcher)

    def _interrupt_launcher(self) -> None:
        if self._launcher is not None:
            self._launcher.interrupt(Interrupted(signal.SIGTERM))

    def _pause(self, seconds: float) -> None:
        self.node.paused_at = self._scheduler.now
        self.node.paused_until = self._scheduler.now + seconds
        self._change_link(is_stalled=True)
        self._scheduler.after(seconds, lambda: self._change_link(is_stalled=self.node.is_paused))
        if self._network is not None:
            self._network.fall_silent(seconds)
        if self.listener is not None and seconds > SILENCE:
            self._scheduler.after(SILENCE, self.listener.end_sessions)
        self._scheduler.current.block(0.0, None)

    def _change_link(self, **changes: object) -> None:
        self._cluster.network.update()
        vars(self.link).update(changes)
        self._cluster.network.update()
