"""A sharded publish whose side files or split change is an ordinary step. The daemons and the gloo ranks are real."""

import json
from functools import partial

import pytest

pytest.importorskip("torch")

from daemon.sharded.test_recovery import SIZE, Run
from daemon.single import short_path
from rank_pool import RankPool

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


async def test_a_growing_side_file_and_another_split_stay_pending(monkeypatch):
    with short_path() as root, RankPool([root] * 3) as ranks:
        async with Run(root, {3: ranks}) as run:
            await run.start()
            for count, shard_bytes in enumerate([300_000, 300_000, 500_000, 500_000], 1):
                monkeypatch.setattr(ranks, "run", partial(RankPool.run, ranks, shard_bytes=shard_bytes))
                (root / "side/metrics.json").write_text(json.dumps([0.5] * count))
                assert (await run.publish("Hab")).patch_bytes < SIZE / 50
            service = run.host.node.service
            assert (service.status("s").files.pending_steps, run.snapshots()) == (5, [1])
            assert (await service.next_delta("s", 3, 4, 5, relative=True)).changed_files == ["metrics.json"]
            await run.check_files(run.host)
            async with service.open_version("s", 6) as opened:
                assert json.loads((opened.path / "metrics.json").read_text()) == [0.5] * 4
                assert len(list(opened.path.glob("*.safetensors"))) == 3
