"""An MTP draft takes each version with its target. Run this with scripts/suites/engines.

The oracles are the checksums of the draft in engines that started on these versions.
"""

import asyncio

from engines.conftest import first_output

SETUPS = ("mtp-draft",)


async def test_reloads_and_deltas_equal_fresh_engines(rig):
    async def state():
        return await asyncio.to_thread(first_output, rig.engine, rig.setup)

    old, new = rig.checkpoints.first_output, rig.fresh
    assert all(before != after for before, after in zip(old, new, strict=True))
    assert await state() == new
    for version, checkpoint, expected in [(2, "first", old), (3, "final", new)]:
        report = await rig.update(getattr(rig.checkpoints, checkpoint))
        assert (report.method, report.loads, report.checked) == ("delta", 1, version == 2), report
        assert await state() == expected
    assert rig.gateway.status.stale_modules == []
    assert (await rig.ask("/patchswarm/verify", {})).json()["match"]
