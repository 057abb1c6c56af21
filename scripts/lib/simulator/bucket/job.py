"""Define the simulated fleets, the sizes of their transfers, and the four figures."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from wanlab.cases import case

from ..lab import lab_map
from ..places import GBIT, MBIT, Map, map_of_sites

PATCH_SHARE: Final = 0.0058
DELTA_SHARE: Final = 0.014
CHECKPOINT_SHARE: Final = 0.78
"""Our patch and an XOR + zstd delta if 1% of a BF16 model changes, and the model after zstd, as shares of its size."""

JOINERS: Final = 4
HOST_OVER_SITE: Final = 4
"""A host's link is this many times as fast as its site's, as in the WAN lab."""

SITES: Final = {64: 4, 1000: 10}
"""The number of sites of each large fleet, by its number of hosts."""

LAB_HOSTS: Final = 8
_LAB_BYTES: Final = 256 << 20
_LAB_RATE: Final = 4 * MBIT
_MODEL_BYTES: Final = 10**12
_SITE_RATE: Final = 10 * GBIT


@dataclass(frozen=True, slots=True)
class Job:
    """A fleet and its model. Sizes and rates stand for `scale` times as much, which leaves transfer times the same."""

    map: Map
    model_bytes: int
    scale: float = 1.0
    steps: int = 100
    missed: int = 20

    @property
    def far_site(self) -> int:
        """The site farthest from the head, where one host misses steps and others join."""
        return max(range(len(self.map.sites)), key=self.map.delay_s[0].__getitem__)


@dataclass(frozen=True, slots=True)
class Figures:
    """One side's results. `step_bytes` crosses between sites for each step, at the job's full scale."""

    step_s: float
    step_bytes: float
    join_s: float
    catch_up_s: float


def lab_job() -> Job:
    """Return the job that `scripts/bench fleet` runs by default."""
    t1 = lab_map(case("T1", 1).plan)
    sites = tuple(replace(site, up=_LAB_RATE, down=_LAB_RATE) for site in t1.sites)
    hosts = tuple(replace(host, up=HOST_OVER_SITE * _LAB_RATE, down=HOST_OVER_SITE * _LAB_RATE) for host in t1.hosts)
    return Job(replace(t1, sites=sites, hosts=hosts), _LAB_BYTES)


def large_job(hosts: int, model_bytes: int, seed: int) -> Job:
    """Return a job that stands for 1 TB on equal sites with 10 Gbit/s. The head is one more node at the first."""
    scale, sites = _MODEL_BYTES / model_bytes, SITES[hosts]
    members = [hosts // sites + (at == 0) for at in range(sites)]
    rate = _SITE_RATE / scale
    return Job(map_of_sites(members, wan=rate, access=HOST_OVER_SITE * rate, seed=seed), model_bytes, scale)
