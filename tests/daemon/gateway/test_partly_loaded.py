"""A gateway serves only an engine whose ranks together hold the model, and reports how they hold it."""

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
import msgspec
from daemon.engines.sharded_model import Deriving, Model, ModelWorker, checkpoint, save, weights

from daemon.gateway import host
from patchswarm.daemon.engines.plugin_protocol import Holdings


class Older(ModelWorker):
    is_old = True
    holdings = ()

    def handle(self, message):
        reply = super().handle(message)
        return (
            msgspec.structs.replace(reply, holdings=self.holdings, calibrated=False, checksums={})
            if self.is_old
            else reply
        )


def size(*names):
    return sum(weights(1)[name].nbytes for name in names or weights(1))


async def test_a_partly_loading_engine_is_never_paused_or_ready(serve, head, vllm, root):
    vllm.workers = [ModelWorker(Model(0, checkpoint(9))) for _ in range(2)]
    async with serve() as gateway:
        for version in (1, 2):
            await head.publish(host.STREAM, save(root / str(version), weights(version)))
            await gateway.until(lambda status, n=version: f"version {n} cannot" in status.streams[0].refusal)
        assert "only a part of the model: no rank loads 50% of 'experts'" in str(gateway.status.reasons)
        assert (await gateway.ask("/health")).status == (await gateway.ask("/patchswarm/verify", {})).status == 503
    assert vllm.count("/pause") == 0


@pytest.mark.extended
async def test_nor_is_it_taken_over_from_a_gateway_that_did_not_notice(serve, head, vllm, root, monkeypatch):
    vllm.workers = [Older(Model(0, checkpoint(9))) for _ in range(2)]
    await head.publish(host.STREAM, save(root / "1", weights(1)))
    async with serve() as gateway:
        await gateway.at(1)
    monkeypatch.setattr(Older, "is_old", False)
    async with serve() as gateway:
        await gateway.until(lambda status: "only a part" in status.streams[0].refusal)
        assert not gateway.status.ready


@pytest.mark.extended
@pytest.mark.parametrize("holdings", [(), (Holdings("AAAA"),)])
async def test_a_rank_with_another_plugin_release_is_not_taken_for_a_gap(serve, step, vllm, holdings):
    vllm.workers[1] = Older(Model(1, checkpoint(9)))
    vllm.workers[1].holdings = holdings
    async with serve() as gateway:
        await step(gateway, 1)
        answer = (await gateway.ask("/patchswarm/verify", {})).json()
        assert (answer["match"], answer["unused"], gateway.status.layout) == (True, None, None)
        assert (await gateway.ask("/patchswarm/verify?checksums=true", {})).status == 503


@pytest.mark.extended
async def test_the_layout_follows_the_delta_check_and_costs_other_steps_nothing(serve, head, vllm, root):
    async def publish(version):
        await head.publish(host.STREAM, save(root / str(version), weights(version) | {"mtp.fc": torch.ones(4, 4)}))
        await gateway.at(version)
        answer = (await gateway.ask("/patchswarm/verify", {})).json()  # it waits for the calibration
        assert (answer["match"], answer["unused"], answer["unused_bytes"]) == (True, ["mtp.*"], 64)
        return gateway.status.layout

    vllm.workers = [ModelWorker(Deriving(rank, checkpoint(9))) for rank in (0, 1)]
    async with serve() as gateway:
        for version, reloaded in [(1, size("packed", "decay")), (2, size("packed", "decay", "q", "kv"))]:
            layout = await publish(version)
            assert (layout.total_bytes, layout.patched_bytes) == (size(), size() - reloaded)
            assert sum(cause.size_bytes for cause in layout.causes) == reloaded
        assert layout.device.startswith("cpu")
        await publish(3)
        vllm.calls.clear()
        assert await publish(4) == layout
        assert "holdings" not in str(vllm.calls)
    async with serve() as gateway:
        await gateway.until(lambda status: status.ready)
        assert (gateway.status.layout, gateway.status.moves) == (layout, [])


@pytest.mark.extended
async def test_a_layout_that_cannot_be_read_fails_no_load(serve, step, vllm):
    handle = vllm.workers[0].handle
    vllm.workers[0].handle = lambda message: handle("?" if "holdings" in message else message)
    async with serve() as gateway:
        assert (await step(gateway, 1)).loads == 1
        assert (await step(gateway, 2)).method == "delta"
        assert (gateway.status.ready, gateway.status.layout) == (True, None)


@pytest.mark.extended
async def test_checksums_show_a_change_in_a_tensor_that_cannot_be_compared(serve, step, vllm):
    async def checksums():
        return (await gateway.ask("/patchswarm/verify?checksums=true", {})).json()["ranks"][1]["checksums"]

    async with serve() as gateway:
        await step(gateway, 1)
        before = await checksums()
        vllm.workers[1].model.packed.weight[0, 0] += 1
        vllm.workers[1].model.qkv.workspace = torch.ones(4)
        assert {name for name, _ in before.items() ^ (await checksums()).items()} == {"packed.weight"}
