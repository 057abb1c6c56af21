"""Copy the newest incremental patches to a head that only seeds, so that they outlast the trainer nodes.

Retention never deletes a patch that new hosts need from its origin, so the limits for these copies are applied here.
"""

from __future__ import annotations

import asyncio
from itertools import accumulate
from typing import Final

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.wire.manifest import Route, Transition
from ....storage.files import Files
from ..publish.context import PublishContext
from ..replica.upkeep.retention import STEPS_SHARE, delete_chunks

_SLACK: Final = 1 / 8
"""Copies are deleted once they exceed their limits by this share, because each deletion rescans the store."""


async def keep_step(context: PublishContext, patch: Transition, model_bytes: int) -> None:
    """Begin to download a patch that was just committed, and delete the copies that no longer fit."""
    driver, storage, stream = context.driver, context.config().storage, patch.stream
    if patch.kind is not Route.STEP or not driver.view.is_seeding(stream):
        return
    free_bytes = await asyncio.to_thread(Files().free_bytes, context.store.root)
    stored = [each for each in driver.view.complete(stream) if each.kind is Route.STEP and each.order < patch.order]
    steps = [patch, *sorted((each for each in stored if each.parts[1:]), key=lambda each: each.order, reverse=True)]
    sizes = list(map(size_of, steps))
    limit = min(storage.retain_bytes or STEPS_SHARE * model_bytes, (free_bytes + sum(sizes[1:])) / 2)
    if sizes[0] > limit:
        return
    driver.want_patches(stream, [patch.attempt], ())
    count = sum(total <= limit for total in accumulate(sizes))
    if not storage.retains_by_bytes:
        count = min(count, storage.retain_versions)
    plan = driver.view.plan(stream)
    if plan and not plan.relayed_for and sum(sizes[count:]) > _SLACK * sum(sizes[:count]):
        # A trainer node may have left because its patches were here.
        safe = driver.view.holdings(stream).without_trainers().without({driver.node}).newest_order() or (0, 0)
        seeding = {part.node for part in patch.parts}
        old = (each for each in steps[max(count, 1) :] if each.order <= safe or seeding >= {p.node for p in each.parts})
        parts = ((driver.view.patches[each.attempt], part) for each in old for part in each.parts[1:])
        names = [state.entry(part.first + number)[0] for state, part in parts for number in range(part.count)]
        if names:
            await asyncio.to_thread(delete_chunks, context.store, (), (), names)
            driver.rescan(stream)
