"""A trainer node with the documented disk publishes more than that disk holds."""

from functools import partial

import numpy as np
import pytest
from daemon.sharded.test_recovery import SHAPE, SIZE, Run
from daemon.single import head_of, short_path
from daemon_simulator.disk import Disks
from rank_pool import RankPool

from patchswarm.daemon.node import node
from patchswarm.storage.space import Space

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    with RankPool([tmp_path_factory.mktemp("homes")] * 2) as two:
        yield {2: two}


@pytest.mark.parametrize(("bits", "has_host"), [(11, False), (16, True)], ids=["like BF16", "incompressible"])
async def test_three_shares_are_enough(jobs, monkeypatch, bits, has_host):
    monkeypatch.setattr(node, "Space", partial(Space, margin_bytes=0))
    with short_path() as root, Disks() as disks:
        async with Run(root, jobs) as run:
            arrays = {name: run.random.integers(0, 1 << bits, SHAPE).astype(np.int16) for name in run.versions[0]}
            run.nodes["H"] = await run.enter_async_context(head_of(root))
            run.host = await run.add("host", "far", rebuild="on_demand") if has_host else None
            disk = disks.add(root / "a", 3 * SIZE // 2)
            for version in range(1, 36):
                run.versions[0] = arrays = {n: each ^ (run.random.random(SHAPE) < 0.05) for n, each in arrays.items()}
                assert (await run.publish("ab", resume=0)).version == version
                disk.capacity_bytes = 3 * SIZE // 2 + (root / "a/catalog.signed").stat().st_size  # large at this scale
            assert len(run.snapshots()) > 1
            await run.reach(late := await run.add("late", "far"), version)
            await run.check_files(late)
