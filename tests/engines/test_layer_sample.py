"""The delta check of a 60-layer model on a host that rebuilds on demand. Run this with scripts/suites/engines."""

import pytest

from .conftest import slot_files


class TestHealthy:
    SETUPS = ("deep",)

    async def test_the_first_update_reloads_a_few_layers_and_rebuilds_nothing(self, rig, on_demand):
        assert await rig.output(2) != rig.fresh
        before, report = slot_files(on_demand), await rig.update(rig.checkpoints.final)
        assert (report.method, report.loads, report.checked, report.files_reason) == ("delta", 1, True, ""), report
        assert (report.checked_share < 0.1, slot_files(on_demand) == before) == (True, True), report
        assert await rig.output(3) == rig.fresh
        assert not (await rig.update(rig.checkpoints.first)).checked
        assert await rig.matches()
        print(report)


class TestOneFaultyLayer:
    SETUPS = ("hiding",)

    @pytest.mark.usefixtures("on_demand")
    async def test_its_hidden_copy_is_never_served(self, rig, setup):
        module = f"model.layers.{setup.split('-')[2]}.mlp.down_proj"
        await rig.output(2)
        report = await rig.update(rig.checkpoints.final)
        assert (report.method, report.loads, f"may leave {module!r} stale" in report.reason) == ("full", 2, True)
        assert await rig.output(3) == rig.fresh
        for version, checkpoint in enumerate((rig.checkpoints.middle, rig.checkpoints.final) * 2, 4):
            assert (await rig.update(checkpoint)).method == "delta"
            assert (await rig.output(version) == rig.fresh) == (checkpoint == rig.checkpoints.final)
        assert module in rig.gateway.status.stale_modules
