"""Every model family takes each tensor of a new version. Run these with scripts/suites/engines.

The engine starts on the old version, so an update that changes nothing fails. The oracles are its own first output and
that of an engine which started on the new version.
"""

from real_engines import models


class TestFamilies:
    SETUPS = ("family",)

    async def test_reloads_and_deltas_equal_fresh_engines(self, rig):
        old, new = rig.checkpoints.first_output, rig.fresh
        assert old != new
        assert await rig.output(1) == new
        for version, checkpoint, expected in [(2, "first", old), (3, "final", new), (4, "first", old)]:
            report = await rig.update(getattr(rig.checkpoints, checkpoint))
            assert (report.method, report.loads, report.checked) == ("delta", 1, version == 2), report
            assert await rig.output(version) == expected
        assert rig.gateway.status.stale_modules == []
        verified = (await rig.ask("/patchswarm/verify", {})).json()
        assert verified["match"]
        assert verified["ranks"][0]["unchecked"] == 0


class TestAbsorbedProjections:
    SETUPS = ("blockfp8-family",)

    async def test_a_delta_without_the_gateway_refreshes_them(self, rig, tmp_path):
        old, new = models.read_tensors(rig.checkpoints.final), models.read_tensors(rig.checkpoints.first)
        changed = {name: tensor for name, tensor in new.items() if "kv_b_proj" in name}
        await rig.restart_gateway(engine="openai")  # leaves the engine alone
        await rig.head.node.service.lease("qwen", 1, 600)
        await rig.head.publish("qwen", models.write_variant(rig.checkpoints.final, tmp_path / "2", old | changed))
        await rig.transfer(1, 2)
        patched = await rig.output(None)
        await rig.restart_gateway(update="full")
        await rig.until(lambda status: status.moves)
        assert await rig.output(2) == patched != rig.fresh
