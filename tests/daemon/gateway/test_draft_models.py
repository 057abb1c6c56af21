"""A draft model takes the part of each version that is its own. tests/engines has the real engines' MTP layers."""

import contextlib

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import Model, ModelWorker, checkpoint, layer, save
from daemon.gateway.test_loader import head, weights  # noqa: F401

from daemon.gateway import host
from patchswarm.daemon.engines.drafts import Draft, Drafts


class DraftModel(torch.nn.Module):
    """It shares the target's embedding, and would also load the target's `q`."""

    def __init__(self, target, name):
        super().__init__()
        self.embed, self.own, self.names = target.embed, layer(16, 16), {"copy": "embed", name: "own"}

    def load_weights(self, tensors):
        for name, tensor in tensors:
            if name in self.names:
                getattr(self, self.names[name]).weight.copy_(tensor)


class DraftWorker(ModelWorker):
    def reload(self, path, names):
        self.model.load_weights(item for item in self.open(path).items() if names is None or item[0] in names)


class Rank(ModelWorker):
    def __init__(self, rank, origin, name):
        super().__init__(Model(rank, checkpoint(9)))
        self.draft = DraftModel(self.model, name)
        self.drafts = Drafts(self, [Draft(DraftWorker(self.draft), origin, "/base", contextlib.nullcontext)])

    def handle(self, message):
        return self.drafts.handle(message, lambda: ModelWorker.handle(self, message))


@pytest.mark.extended_after(1)
@pytest.mark.parametrize(
    ("origin", "name", "folder"), [("/base", "mtp", "."), ("/eagle", "fc", "draft"), ("/eagle", "q", None)]
)
async def test_a_draft_follows_its_own_tensors_and_leaves_the_targets_alone(head, vllm, root, origin, name, folder):  # noqa: F811
    vllm.workers = [Rank(rank, origin, name) for rank in (0, 1)]
    async with host.gateway(head.config.local.socket, engine="vllm", engine_url=vllm.url) as gateway:
        for version, method in [(1, "full"), (2, "delta"), (3, "delta")]:
            own = {name: torch.randn(16, 16).bfloat16(), "copy": torch.randn(16, 16).bfloat16()}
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
