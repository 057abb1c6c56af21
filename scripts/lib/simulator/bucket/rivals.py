"""Compute the best figures that the links allow a bucket at the trainer's site.

Nothing is simulated here. A transfer takes its bytes over the narrowest link, plus the one-way delay. It has no
request, slow start or packet header, and it overlaps the trainer's upload. The bucket's own link has no limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from enum import StrEnum

from ..places import Host, Map
from .job import CHECKPOINT_SHARE, DELTA_SHARE, JOINERS, Figures, Job


class Rival(StrEnum):
    """How hosts at other sites reach the bucket."""

    BUCKET = "bucket"  # each host downloads
    CACHES = "caches"  # through a proxy at each site, which has a host's link and streams to all that wait
    CDN = "ideal CDN"  # the same, without a limit on the proxies' links or on the link out of the bucket's site


def best_figures(job: Job, rival: Rival) -> Figures:
    """Return a rival's figures. The bucket has a fresh full checkpoint, and a proxy keeps all that has passed it."""
    map_, hosts = job.map, job.map.hosts[1:]
    delta, checkpoint = DELTA_SHARE * job.model_bytes, CHECKPOINT_SHARE * job.model_bytes
    far = next(host for host in hosts if host.site == job.far_site)
    missed = min(job.missed * delta, checkpoint)
    join_s = _download_s(map_, rival, [far] * JOINERS, checkpoint)
    if rival is not Rival.BUCKET:  # the proxy also has the first checkpoint and all deltas
        sharing = JOINERS if rival is Rival.CACHES else 1
        join_s = min(join_s, sharing * (checkpoint + job.steps * delta) / far.down)
    return Figures(
        step_s=max(_download_s(map_, rival, hosts, delta), delta / map_.hosts[0].up),
        step_bytes=_copies(rival, hosts).total() * delta * job.scale,
        join_s=join_s,
        catch_up_s=_download_s(map_, rival, [far], missed) if rival is Rival.BUCKET else missed / far.down,
    )


def _copies(rival: Rival, hosts: Sequence[Host]) -> Counter[int]:
    """Return how many copies enter each site when these hosts download one object."""
    sites = [host.site for host in hosts if host.site]
    return Counter(sites if rival is Rival.BUCKET else set(sites))


def _download_s(map_: Map, rival: Rival, hosts: Sequence[Host], size: float) -> float:
    """Return the time until all these hosts have one object of `size` bytes."""
    copies, waiting = _copies(rival, hosts), Counter(host.site for host in hosts)
    seconds = [size / host.down for host in hosts]
    seconds += [count * size / map_.sites[site].down + map_.delay_s[0][site] for site, count in copies.items()]
    if rival is not Rival.CDN:
        nearest_s = min((map_.delay_s[0][site] for site in copies), default=0.0)
        seconds.append(copies.total() * size / map_.sites[0].up + nearest_s)
    if rival is Rival.CACHES:
        seconds += [waiting[host.site] * size / host.up for host in hosts if host.site]
    return max(seconds)
