"""A draft model takes the part of each version that is its own. tests/engines has the real engines' MTP layers."""

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import DraftRank, Model, checkpoint, layer, save, weights

from daemon.gateway import host


@pytest.mark.extended
@pytest.mark.parametrize(
    ("origin", "name", "folder"), [("/base", "mtp", "."), ("/eagle", "fc", "draft"), ("/eagle", "q", None)]
)
async def test_a_draft_follows_its_own_tensors_and_leaves_the_targets_alone(head, vllm, root, origin, name, folder):
    vllm.workers = [DraftRank(rank, origin, name) for rank in (0, 1)]
    async with host.gateway(head.config.local.socket, engine="vllm", engine_url=vllm.url) as gateway:
        for version, method in [(1, "full"), (2, "delta"), (3, "delta")]:
            own = {name: checkpoint(version + 4)["packed"], "copy": checkpoint(version + 8)["packed"]}
            path = save(root / str(version), weights(version) | (own if folder == "." else {}))
            if folder == "draft":
                save(path / folder, own)
            await head.publish(host.STREAM, path)
            status = await gateway.at(version)
            assert (status.moves[-1].method, status.moves[-1].loads) == (method, 1)
            for rank, worker in enumerate(vllm.workers):
                assert worker.model.bits() == Model(rank, weights(version)).bits()
                assert torch.equal(worker.draft.own.weight, own[name] if folder else layer(16, 16).weight)
        vllm.workers[1].draft.own.weight[3, 3] += 1
        result = (await gateway.ask("/patchswarm/verify", {})).json()
        assert [rank["mismatched"] for rank in result["ranks"]] == [[], [name] if folder else []]
