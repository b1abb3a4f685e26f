"""Every public name and its module; `thinwire` imports this when a program first uses one."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from thinwire.algorithm.baselines import DPSGD, Choco, DeepSqueeze, EdgeGossip, Marsit
from thinwire.algorithm.compress import (
    QSGD,
    ByTensor,
    Compressor,
    Identity,
    Levels,
    RandK,
    Rotated,
    Sign,
    Ternary,
    TopK,
    TwoLevel,
)
from thinwire.algorithm.exchange import (
    AllReduce,
    Asynchronous,
    Auto,
    ByWeight,
    DropAbove,
    Exact,
    Exchange,
    Feedback,
    FixedN,
    Gather,
    Gossip,
    Hub,
    LiveCount,
    NoFeedback,
    PerWorker,
    Ring,
    Server,
    Sharded,
    Staleness,
    Stream,
)
from thinwire.algorithm.ledger import Ledger
from thinwire.algorithm.outer import (
    Adopt,
    Average,
    DelayedNesterov,
    Evened,
    Isotropic,
    Nesterov,
    Outer,
)
from thinwire.algorithm.presets import (
    PRESETS,
    Preset,
    choco_sgd,
    d_psgd,
    deep_squeeze,
    diloco,
    ef_sign_sgd,
    isoloco,
    local_sgd,
    marsit,
    qprsgd_gossip,
    qprsgd_ring,
    qsparse_async,
    qsparse_local_sgd,
    sparseloco,
    squarm_sgd,
    streaming_diloco,
    topk_sgd,
    vanilla,
)
from thinwire.algorithm.stats import RoundReport
from thinwire.algorithm.topology import (
    Complete,
    Exponential,
    Graph,
    Hypercube,
    OnePeerExponential,
    RandomMatching,
    RingGraph,
    Star,
    Topology,
    Torus,
)
from thinwire.base.link import Link
from thinwire.base.rng import Key
from thinwire.base.schedules import RandomGaps, Timed
from thinwire.base.watch import Deadline, Watch
from thinwire.errors import (
    ConfigError,
    DivergedError,
    FrameError,
    NonFiniteError,
    PeerLost,
    RoundTimeout,
    SnapshotError,
    ThinwireError,
    TransportError,
)
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.simulate import LockStep
from thinwire.local_steps.store_rounds.group import Bucket
from thinwire.local_steps.worker.membership import Seat
from thinwire.runs import RunLog, TensorBoard, WeightsAndBiases
from thinwire.runs.measure import Measured, consensus_distance
from thinwire.script.wrapper import DistributedDataParallel
from thinwire.trainers.attach import attach
from thinwire.trainers.order import own_order
from thinwire.trainers.per_rank import PerRank
from thinwire.transport.ranks.emulated import Paced
from thinwire.transport.ranks.groups import init_process_group
from thinwire.transport.ranks.private import Private
from thinwire.version import __version__

LAZY = {
    "Run": "thinwire.sync.connect.run",
    "connect": "thinwire.sync.connect.run",
    "Variables": "thinwire.sync.connect.variables",
    "GradientHookState": "thinwire.sync.gradients.hook",
    "gradient_hook": "thinwire.sync.gradients.hook",
    "HubGroup": "thinwire.hub.group",
    "join": "thinwire.hub.join",
    "Draws": "thinwire.snapshots",
    "ResumableLoader": "thinwire.snapshots",
    "Resumed": "thinwire.snapshots",
    "Snapshots": "thinwire.snapshots",
}
"""Names whose module is imported only for them, so that join mode loads no hub and no snapshots."""

if TYPE_CHECKING:
    from thinwire.hub.group import HubGroup
    from thinwire.hub.join import join
    from thinwire.snapshots import Draws, ResumableLoader, Resumed, Snapshots
    from thinwire.sync.connect.run import Run, connect
    from thinwire.sync.connect.variables import Variables
    from thinwire.sync.gradients.hook import GradientHookState, gradient_hook
else:  # With this function, type checkers would accept any name.

    def __getattr__(name: str) -> Any:
        if name not in LAZY:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(LAZY[name]), name)


__all__ = [
    "DPSGD",
    "PRESETS",
    "QSGD",
    "Adopt",
    "AllReduce",
    "Asynchronous",
    "Auto",
    "Average",
    "Bucket",
    "ByTensor",
    "ByWeight",
    "Choco",
    "Complete",
    "Compressor",
    "ConfigError",
    "Deadline",
    "DeepSqueeze",
    "DelayedNesterov",
    "DistributedDataParallel",
    "DivergedError",
    "Draws",
    "DropAbove",
    "EdgeGossip",
    "Evened",
    "Exact",
    "Exchange",
    "Exponential",
    "Feedback",
    "FixedN",
    "FrameError",
    "Gather",
    "Gossip",
    "GradientHookState",
    "Graph",
    "Hub",
    "HubGroup",
    "Hypercube",
    "Identity",
    "Isotropic",
    "Key",
    "Ledger",
    "Levels",
    "Link",
    "LiveCount",
    "LocalSGD",
    "LockStep",
    "Marsit",
    "Measured",
    "Nesterov",
    "NoFeedback",
    "NonFiniteError",
    "OnePeerExponential",
    "Outer",
    "Paced",
    "PeerLost",
    "PerRank",
    "PerWorker",
    "Preset",
    "Private",
    "RandK",
    "RandomGaps",
    "RandomMatching",
    "ResumableLoader",
    "Resumed",
    "Ring",
    "RingGraph",
    "Rotated",
    "RoundReport",
    "RoundTimeout",
    "Run",
    "RunLog",
    "Seat",
    "Server",
    "Sharded",
    "Sign",
    "SnapshotError",
    "Snapshots",
    "Staleness",
    "Star",
    "Stream",
    "TensorBoard",
    "Ternary",
    "ThinwireError",
    "Timed",
    "TopK",
    "Topology",
    "Torus",
    "TransportError",
    "TwoLevel",
    "Variables",
    "Watch",
    "WeightsAndBiases",
    "__version__",
    "attach",
    "choco_sgd",
    "connect",
    "consensus_distance",
    "d_psgd",
    "deep_squeeze",
    "diloco",
    "ef_sign_sgd",
    "gradient_hook",
    "init_process_group",
    "isoloco",
    "join",
    "local_sgd",
    "marsit",
    "own_order",
    "qprsgd_gossip",
    "qprsgd_ring",
    "qsparse_async",
    "qsparse_local_sgd",
    "sparseloco",
    "squarm_sgd",
    "streaming_diloco",
    "topk_sgd",
    "vanilla",
]
