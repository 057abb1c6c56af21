"""A version that changes no weight, as the first one of a trainer that starts from the served checkpoint."""

import pytest

pytest.importorskip("torch")

from daemon.engines.sharded_model import Deriving, ModelWorker, checkpoint, save, weights

from daemon.gateway import host

pytestmark = pytest.mark.extended


async def test_the_delta_check_waits_for_a_step_that_changes_a_weight(serve, step, head, root, monkeypatch):
    refreshed = []
    monkeypatch.setattr(ModelWorker, "refresh", lambda worker: refreshed.append(worker))  # noqa: PLW0108
    async with serve() as gateway:
        await step(gateway, 1)
        await head.publish(host.STREAM, save(root / "same", weights(1)))
        move = (await gateway.at(2)).moves[-1]
        assert (move.method, move.checked, refreshed) == ("delta", False, [])
        assert (await step(gateway, 3)).checked


async def test_an_engine_with_a_stale_module_reloads_nothing_for_it(serve, step, head, root, vllm):
    vllm.workers = [ModelWorker(Deriving(rank, checkpoint(9))) for rank in (0, 1)]
    async with serve() as gateway:
        await step(gateway, 1)
        await step(gateway, 2)
        await gateway.until(lambda status: status.stale_modules)
        await head.publish(host.STREAM, save(root / "same", weights(2)))
        move = (await gateway.at(3)).moves[-1]
        assert (move.reason, move.checked) == ("the engine has the plugin", False)
        assert (await step(gateway, 4)).checked
