"""Define the job that every side runs: its network, its weights, and how a phase is measured."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
import torch
import xxhash
from measuring.processes import cpu_s, family, total
from numpy.typing import NDArray
from wanlab.cases import case
from wanlab.lab import Lab
from wanlab.machine import Meter
from wanlab.plan import HEAD, MBIT, Host, Plan
from workloads.codec_data import spread_for

CHANGED: Final = 0.01
TENSORS: Final = 32
COLUMNS: Final = 1024
_FAST: Final = 2000 * MBIT


@dataclass(frozen=True, slots=True)
class Job:
    """The sizes of a run. The hosts of `plan` serve from the start, and `joiners` come after the last step."""

    size_bytes: int
    steps: int
    missed: int
    plan: Plan
    joiners: tuple[Host, ...]

    @property
    def hosts(self) -> list[str]:
        """The names of the hosts that serve from the start."""
        return [host.name for host in self.plan.hosts if host.name != HEAD]

    @property
    def absent(self) -> str:
        """The name of the host that misses steps, at the farthest site."""
        return self.hosts[-1]

    def network(self, *servers: Host) -> Plan:
        """Return the plan with the joiners and these further machines."""
        return replace(self.plan, hosts=(*self.plan.hosts, *self.joiners, *servers))


def standard_job(size_bytes: int, steps: int, missed: int, site_rate: float) -> Job:
    """Return the job on the lab's case T1, with all rates scaled so that a site has `site_rate` bytes per second."""
    t1 = case("T1", 1).plan
    scale = site_rate / t1.sites[0].up
    sites = tuple(replace(site, up=site.up * scale, down=site.down * scale) for site in t1.sites)
    hosts = tuple(replace(host, up=host.up * scale, down=host.down * scale) for host in t1.hosts)
    joiners = tuple(replace(hosts[-1], name=f"new{number}") for number in range(1, 5))
    return Job(size_bytes, steps, missed, replace(t1, sites=sites, hosts=hosts, mtu=1500), joiners)


class Weights:
    """Gaussian FP32 masters, and their BF16 roundings with one row for each tensor. All instances take the same steps.

    `bits` views the memory of `served` as integers.
    """

    def __init__(self, size_bytes: int) -> None:
        self._random, elements = np.random.default_rng(0), size_bytes // 2 // TENSORS
        self._masters = torch.from_numpy(self._random.standard_normal((TENSORS, elements), np.float32)).mul_(0.02)
        self._updates = torch.from_numpy(self._random.standard_normal(2 * elements, np.float32))
        self._updates.mul_(spread_for(CHANGED))
        self.served = self._masters.bfloat16()
        self.bits: NDArray[np.uint16] = self.served.view(torch.uint16).numpy()
        self.digest = xxhash.xxh3_64_hexdigest(self.bits.data)

    def step(self) -> None:
        """Add a Gaussian update to every master, which changes CHANGED of the served values."""
        for row in self._masters:
            row.add_(self._updates.narrow(0, int(self._random.integers(len(row))), len(row)))
        self.served.copy_(self._masters)
        self.digest = xxhash.xxh3_64_hexdigest(self.bits.data)

    def check(self, hosts: Sequence[str], digests: Sequence[str]) -> None:
        """Exit unless each host's engine has reported the digest of these weights."""
        if wrong := [host for host, digest in zip(hosts, digests, strict=True) if digest != self.digest]:
            raise SystemExit(f"error: the weights of {', '.join(wrong)} differ from the trainer's")


@dataclass(frozen=True, slots=True)
class Reading:
    """What one phase took. `wan_bytes` counts whole packets. The loads are shares of all cores."""

    seconds: float
    wan_bytes: int
    load: float
    other_load: float


@dataclass(frozen=True, slots=True)
class Result:
    """One side's readings."""

    steps: list[Reading]
    patch_bytes: int
    catch_up: Reading
    join: Reading


def measure(lab: Lab, work: Callable[[], object], prepare: Callable[[], object] = lambda: None) -> Reading:
    """Time `work`, and count the bytes that entered any site and the CPU time of all of the benchmark's processes.

    `prepare` runs first and is not timed. The bytes during it count, so that none between two steps is left out.
    """

    def wan_bytes() -> int:
        return sum(count for link, count in lab.link_bytes().items() if link.endswith(" wan down"))

    before = wan_bytes()
    prepare()
    meter, began_s = Meter(total(cpu_s, family(os.getpid()))), time.monotonic()
    work()
    seconds, crossed = time.monotonic() - began_s, wan_bytes() - before
    busy = meter.read(total(cpu_s, family(os.getpid())), 0.0, 0.0)
    return Reading(seconds, crossed, busy.lab, busy.others)


@contextmanager
def fast_links(lab: Lab) -> Iterator[None]:
    """Raise every link's rate, for transfers that are not measured."""
    ends = {host.name: (host.up, host.down) for host in lab.plan.hosts}
    ends |= {f"{site.name} wan": (site.up, site.down) for site in lab.plan.sites}
    rates = {f"{end} {way}": rate for end, both in ends.items() for way, rate in zip(("up", "down"), both, strict=True)}
    for link in rates:
        lab.set_rate(link, _FAST)
    yield
    for link, rate in rates.items():
        lab.set_rate(link, rate)
