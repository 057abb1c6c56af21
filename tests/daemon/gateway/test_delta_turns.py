"""Deltas that reload take turns too. The plugin's real workers run on a host that rebuilds on demand."""

import pytest
from daemon.gateway.test_on_demand import idle  # noqa: F401
from daemon.gateway.test_reload_turns import WAITS, occupy

from patchswarm import AsyncClient


@pytest.mark.extended_after(1)
@pytest.mark.parametrize("is_checked", [True, False])
async def test_the_delta_check_and_repacked_tensors_wait_without_another_rebuild(idle, is_checked):  # noqa: F811
    await idle.start(delta_check=is_checked)
    await idle.serving(1)
    idle.gateway.updater.turns.times.measured(1, 10**6)
    async with AsyncClient(idle.head.config.local.socket) as client:
        await occupy(client, idle.gateway)
        if not is_checked:
            assert (await idle.step(2)).method == "delta"
        await idle.publish(version := 3 if is_checked else 5)
        await idle.gateway.until(lambda status: status.note == WAITS.format(version))
        files = idle.slot_files()
        assert (await idle.gateway.ask("/patchswarm/verify", {})).json()["match"]  # this takes the model lock
        await client.wait_fleet("qwen", version)
    move = await idle.serving(version)
    assert (move.method, move.checked, idle.slot_files()) == ("delta", is_checked, files)
