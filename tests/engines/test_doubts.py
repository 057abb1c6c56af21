"""Real engines forget weights, and prefixes, that came from a damaged slot. Run them with scripts/suites/engines."""

SETUPS = ("dense",)


def damage(slots, monkeypatch):
    # On a disk, the write below changes a timestamp. A memory error would not.
    monkeypatch.setattr(slots._directories, "audit", lambda _slot: False)
    names = [region.name for file in slots.current().layout.files for region in file.regions]
    with slots.hold(slots.current()) as files:
        files.resolve(names.index("model.norm.weight"), 0, 64)[1::2] ^= 0x80


async def test_an_engine_that_loaded_a_damaged_slot_is_reloaded_after_the_repair(rig, monkeypatch):
    await rig.stack.aclose()
    await rig.head.publish("qwen", rig.checkpoints.final)
    slots = rig.head.node.replicas["qwen"].slots
    damage(slots, monkeypatch)
    await rig.restart_gateway(update="full")
    await rig.until(lambda status: status.moves)
    await rig.restart_gateway()
    await rig.until(lambda status: status.ready)
    assert await rig.output(2, cache_salt="one session") != rig.fresh

    await rig.head.node.service.verify("qwen", repair=True)
    await rig.until(lambda status: status.moves)
    assert await rig.output(2, cache_salt="one session") == rig.fresh
    for checkpoint in (rig.checkpoints.middle, rig.checkpoints.final):
        report = await rig.update(checkpoint)
        assert (report.method, report.loads) == ("delta", 1), report
    assert await rig.output(4) == rig.fresh


async def test_an_engine_that_matches_the_signed_sums_goes_on_after_the_repair(rig, monkeypatch):
    version = (await rig.update(rig.checkpoints.final)).version
    slots, moves = rig.head.node.replicas["qwen"].slots, rig.gateway.status.moves
    assert (await rig.ask("/patchswarm/verify", {})).json()["match"]
    damage(slots, monkeypatch)
    await rig.head.node.service.verify("qwen", repair=True)
    assert [doubt.tensors for doubt in slots.doubts.all] == [("model.norm.weight",)]

    (follower,), state = rig.gateway.updater.followers, rig.gateway.updater.state
    await follower.look()
    assert await rig.output(version) == rig.fresh
    assert follower.doubts.cleared(state.model.applied) == (slots.doubts.all[0].id,)
    assert rig.gateway.status.moves == moves
    for checkpoint in (rig.checkpoints.middle, rig.checkpoints.final):
        report = await rig.update(checkpoint)
        assert (report.method, report.loads) == ("delta", 1), report
    assert await rig.output(version + 2) == rig.fresh
