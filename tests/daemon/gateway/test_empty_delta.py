"""A version that changes no weight, as the first one of a trainer that starts from the served checkpoint."""

import pytest

pytest.importorskip("torch")

from daemon.engines.sharded_model import ModelWorker, save

from daemon.gateway import host

from .test_loader import head, serve, step, weights  # noqa: F401


async def test_the_delta_check_waits_for_a_step_that_changes_a_weight(serve, step, head, root, monkeypatch):  # noqa: F811
    refreshed = []
    monkeypatch.setattr(ModelWorker, "refresh", lambda worker: refreshed.append(worker))  # noqa: PLW0108
    async with serve() as gateway:
        await step(gateway, 1)
        await head.publish(host.STREAM, save(root / "same", weights(1)))
        move = (await gateway.at(2)).moves[-1]
        assert (move.method, move.checked, refreshed) == ("delta", False, [])
        assert (await step(gateway, 3)).checked
