"""Simulate our side of a job. As on the bucket's sides, encoding, checking and applying take no time."""

from __future__ import annotations

import gc
import math
from dataclasses import replace
from typing import Final

from patchswarm.protocol.ids import MAX_CHUNK_BYTES

from ..places import Patch, chunk_count
from ..trust import remembered_signatures
from ..world import Options, World
from .job import PATCH_SHARE, Figures, Job
from .latecomers import LateWorld

MOST_DELIVERIES: Final = 256_000
"""A step has fewer chunks than the daemon would make if all hosts together got more than this. Each costs CPU time."""


class SimulationError(Exception):
    """A host did not get the latest version, or a node broke the protocol."""


def simulated_figures(job: Job, seed: int) -> Figures:
    """Simulate one step of the whole fleet, and the catch-up and the join at its far site. Raises SimulationError."""
    hosts = tuple(replace(host, verify_rate=math.inf, apply_rate=math.inf) for host in job.map.hosts)
    job = replace(job, map=replace(job.map, hosts=hosts))
    with remembered_signatures():
        step_s, step_bytes = _step(job, seed)
    gc.collect()
    with remembered_signatures():
        world = LateWorld(job, seed)
        catch_up_s, join_s = world.catch_up_s(), world.join_s()
    _check(world)
    return Figures(step_s, step_bytes * job.scale, join_s, catch_up_s)


def step_patch(job: Job) -> Patch:
    """Return the patch of the measured step."""
    size = round(PATCH_SHARE * job.model_bytes)
    chunks = min(chunk_count(size, job.map), MOST_DELIVERIES // (len(job.map.hosts) - 1))
    return Patch(size, max(chunks, math.ceil(size / MAX_CHUNK_BYTES)), job.model_bytes, encode_rate=math.inf)


def _step(job: Job, seed: int) -> tuple[float, float]:
    """Return the seconds until the last host has a step, and the bytes that cross between sites meanwhile."""
    world, before = World(job.map, step_patch(job), Options(seed)), list[float]()
    world.at(0.0, lambda: before.append(world.ground.bytes_between_sites()))
    world.run()
    _check(world)
    return world.clock.now_s - world.options.warm_up_s, world.ground.bytes_between_sites() - before[0]


def _check(world: World) -> None:
    late = [f"node {node.number} did not get the latest version" for node in world.unfinished()]
    if problems := [*world.violations, *world.complaints, *late]:
        raise SimulationError("; ".join(problems[:5]))
