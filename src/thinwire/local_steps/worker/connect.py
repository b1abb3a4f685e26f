"""Finds a rank's site and its transports, from the groups and meshes of `torch.distributed`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from hashlib import sha256
from typing import TYPE_CHECKING, cast
from weakref import WeakKeyDictionary

import torch.distributed as dist

from thinwire.algorithm.serialization.frame import HEADER, length
from thinwire.base.command import bandwidth_of_rank, key_of_run
from thinwire.base.private_apis.torch import is_known, is_sharded, make_group
from thinwire.base.text import brief
from thinwire.base.traffic import Throttle
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.parameters import Given, tensors_of
from thinwire.local_steps.worker.settings import OWNER
from thinwire.local_steps.worker.site import Site
from thinwire.transport.ranks import (
    Alone,
    DistributedTransport,
    Paced,
    Private,
    Transport,
)
from thinwire.transport.ranks.groups import group_of
from thinwire.transport.ranks.places import nothing_wrong
from thinwire.transport.ranks.private import ENCRYPTED, Framing

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

from thinwire.local_steps.worker.membership import Membership, Seat

type Ranks = dist.ProcessGroup | DeviceMesh | Seat | Paced | Private | Transport | None
"""The types that `group=` accepts for ranks that all take part in every round."""
type SiteGroup = dist.ProcessGroup | DeviceMesh | Seat | Site | None

_GROUPS: WeakKeyDictionary[dist.ProcessGroup, dict[str, dist.ProcessGroup]] = WeakKeyDictionary()
"""Caches the groups that `group_of_ranks` has created, by default process group and name."""


def find_site(
    members: Membership,
    given: Given,
    site: SiteGroup,
    across: list[int] | None = None,
    hard: float | None = None,
    look: Callable[[], None] = nothing_wrong,
) -> None:
    """Sets a rank's site, and the transport to its other ranks; all of them must call this.

    Args:
        members: the rank's membership, which is updated in place.
        given: the model or its parameters. If they are sharded, their mesh defines the site.
        site: the `site` argument of `LocalSGD`.
        across: the global ranks that run rounds with this one, if torch knows them.
        hard: seconds after which a wait inside the site ends with a `RoundTimeout`.
        look: called while this rank waits for others to connect; raises an error if they cannot.
    """
    if isinstance(site, Seat):
        members.site = Site(site.shard, site.shards, tuple(range(site.shards)))
        return
    members.site = site_of(given, across, ranks_within(given, site), site, not members.fixed)
    if members.site.group is not None:
        members.inside = _transport(members.site.group, hard, look)


def with_key(group: Ranks) -> Ranks:
    """Wraps a group of workers in `Private` if `thinwire run --key` was given.

    Raises:
        ConfigError: the group is already `Private`, with another key.
    """
    key = key_of_run(group.key if isinstance(group, Private) else None)
    if key is None or isinstance(group, (Private, Seat)) or _is_alone(group):
        return group
    return Private(group, key)


def _is_alone(group: Ranks) -> bool:
    return group is None and not (dist.is_available() and dist.is_initialized())


def transport_of(
    group: Ranks, hard: float | None, look: Callable[[], None] = nothing_wrong
) -> Transport | None:
    """Returns the transport between a group's workers, with the run's key; None on a `Seat`.

    Args:
        group: the `group` argument of `LocalSGD`.
        hard: seconds after which a wait of a process group ends with a `RoundTimeout`.
        look: called while this rank waits for others to connect; raises an error if they cannot.
    """
    return _transport(with_key(group), hard, look, throttle=_throttle_of_rank(bandwidth_of_rank()))


@cache
def _throttle_of_rank(limit: float | None) -> Throttle:
    """Returns the throttle that all optimizers of this rank share."""
    return Throttle(limit)


def _transport(
    group: Ranks,
    hard: float | None,
    look: Callable[[], None],
    framing: Framing = (HEADER, length),
    throttle: Throttle | None = None,
) -> Transport | None:
    if isinstance(group, Seat):
        return None
    if isinstance(group, Private):
        return group.over(_transport(group.group, hard, look, ENCRYPTED, throttle), HEADER)
    if isinstance(group, Paced):
        return group.over(*framing, hard, look)
    if isinstance(group, Transport):
        return group
    if _is_alone(group):
        return Alone()
    return DistributedTransport(group, *framing, hard, look=look, throttle=throttle)


def ranks_across(group: Ranks) -> list[int] | None:
    """Returns the global ranks of the workers in a group; None if torch has no such group.

    Args:
        group: the `group` argument of `LocalSGD`.
    """
    if isinstance(group, (str, int, list, tuple)):
        raise ConfigError(
            f"{OWNER}: group is {brief(group)}; give a process group, a mesh of one dimension "
            'such as mesh["sites"], or None for all ranks'
        )
    if not (dist.is_available() and dist.is_initialized()):
        return None
    while isinstance(group, (Paced, Private)):
        group = group.group
    if isinstance(group, (Seat, Transport)):
        return None
    found = group_of(group) or dist.group.WORLD
    return dist.get_process_group_ranks(found) if is_known(found) else None


def ranks_within(given: Given, site: SiteGroup) -> list[int]:
    """Returns the global ranks that hold one replica together, this one included.

    Args:
        given: the model or its parameters. If they are sharded, their mesh defines the ranks.
        site: the `site` argument of `LocalSGD`.
    """
    if isinstance(site, Seat):
        return list(range(site.shards))
    if isinstance(site, Site):
        return list(site.ranks)
    if site is not None and getattr(site, "ndim", 1) > 1:
        return ranks_of_mesh(cast("DeviceMesh", site))
    if (own := group_of(site)) is not None:
        return dist.get_process_group_ranks(own)
    meshes = _meshes(given)
    if not meshes:
        return [dist.get_rank()] if dist.is_available() and dist.is_initialized() else [0]
    return ranks_of_mesh(max(meshes, key=lambda mesh: int(mesh.size())))


def site_of(
    given: Given,
    across: list[int] | None,
    within: list[int],
    site: SiteGroup,
    elastic: bool = False,
) -> Site:
    """Returns this rank's site, the ranks that hold one replica; all of them must call this.

    Args:
        given: the model or its parameters.
        across: the global ranks that run rounds with this one.
        within: the global ranks that hold a replica with this one.
        site: the `site` argument of `LocalSGD`.
        elastic: whether sites come and go, so that none of them knows the ranks of another.

    Raises:
        ConfigError: sites overlap, or there is no process group between them.
    """
    if len(within) == 1:
        return Site()
    if across is None and not elastic:
        raise ConfigError(
            f"ranks {within} hold one replica of the model together, so rounds need a process "
            "group with one rank of each site: LocalSGD(..., group=mesh['sites'])"
        )
    meshes = _meshes(given)
    if len({*(across or [])} & {*within}) > 1:
        names = next((mesh.mesh_dim_names for mesh in meshes if mesh.ndim == 2), None)
        outer, inner = names or ("sites", "gpus")
        raise ConfigError(
            f"group= is ranks {across}, of which several hold one replica of the model together: "
            "their gradients would cross the thin wire at every step. Shard the model inside a "
            f"site and run rounds across: fully_shard(model, mesh=mesh[{inner!r}]), then "
            f"LocalSGD(..., group=mesh[{outer!r}]), with mesh = init_device_mesh(device, (number "
            f"of sites, ranks of each), mesh_dim_names=({outer!r}, {inner!r}))"
        )
    assert not isinstance(site, Seat)
    if isinstance(site, Site):
        return site
    groups = [site, *meshes]
    own = next((g for g in groups if g is not None and getattr(g, "ndim", 1) == 1), None)
    found = group_of(own)
    if found is None or dist.get_process_group_ranks(found) != within:
        # A mesh of several dimensions has no process group of all its ranks yet.
        found = group_of_ranks(within)
    return Site(within.index(dist.get_rank()), len(within), tuple(within), found)


def group_of_ranks(
    ranks: Sequence[int], like: dist.ProcessGroup | None = None
) -> dist.ProcessGroup:
    """Returns a cached process group of these global ranks; only these ranks must call this.

    Args:
        ranks: the global ranks, in the order of their ranks in the new group.
        like: the group whose backend and timeout are copied; None for the default group.
    """
    world = dist.group.WORLD
    assert world is not None
    made, like = _GROUPS.setdefault(world, {}), like or world
    name = sha256(f"{dist.get_backend(like)}{list(ranks)}".encode()).hexdigest()[:16]
    if name not in made:
        made[name] = make_group(ranks, name, like)
    return made[name]


def ranks_of_mesh(mesh: DeviceMesh) -> list[int]:
    """Returns the global ranks of a mesh, sorted."""
    return sorted(mesh.mesh.flatten().tolist())


def _meshes(given: Given) -> list[DeviceMesh]:
    held = [p for _, p in tensors_of(given) if is_sharded(p)]
    return list(dict.fromkeys(p.device_mesh for p in held))  # type: ignore[attr-defined]
