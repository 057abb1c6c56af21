"""An engine whose weights match the signed sums goes on after damage in its host's files. Any other is reloaded."""

import asyncio

import msgspec
import pytest
from daemon.single import EACH_STEP

pytest.importorskip("torch")

from daemon.engines.sharded_model import save
from daemon.gateway.damaged_host import IN_STEP_2, STREAM, fleet_of, weights
from support.timing import PATIENCE_S, until

from patchswarm.daemon.engines.worker import Worker
from patchswarm.daemon.gateway.update.loader import Loader
from patchswarm.storage.slots.doubts import Damage


def flip(fleet, name):
    """Flip a bit at the end of a tensor or a side file."""
    slot = fleet.replica.pending.base()
    placed = next(p for p in slot.layout.placed() if name in {p.region.name, slot.layout.files[p.file].path})
    with fleet.replica.slots.hold(slot) as files:
        files.resolve(placed.number, placed.region.size - 2, 1)[0] ^= 1


async def publish(fleet, version):
    folder = save(fleet.root / str(version), weights(version))
    for name in "README.md", "merges.txt":
        (folder / name).write_text("some text")
    await fleet.head.publish(STREAM, folder)


async def start(fleet, damaged=""):
    await publish(fleet, 1)
    await fleet.settled(1)
    if damaged:
        flip(fleet, damaged)
    await fleet.start()
    await fleet.gateway.at(1)
    slots = fleet.replica.slots
    await until(lambda: not any(map(slots.leases.is_leased, slots.slots())))  # the calibration reads them too


async def step(fleet, version):
    """Return how many reloads the engine has had on its way to a version."""
    await publish(fleet, version)
    status = await fleet.gateway.at(version)
    return sum(move.method == "full" for move in status.moves) - 1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rebuild", "name", "is_loaded", "reloads"),
    [
        ("on_demand", "experts", False, 0),
        ("on_demand", "decay", False, 0),  # the engine transforms it, and the kept copy vouches for it
        ("on_demand", "decay", True, 1),
        ("each_step", "experts", False, 0),
        ("each_step", "decay", True, 1),  # nothing vouches for it
        ("on_demand", "README.md", True, 0),
        ("on_demand", "merges.txt", True, 1),
    ],
)
async def test_only_what_the_sums_cannot_vouch_for_costs_a_reload(vllm, rebuild, name, is_loaded, reloads):
    async with fleet_of(vllm, rebuild=rebuild, slots=1) as fleet:
        await start(fleet, name * is_loaded)
        if not is_loaded:
            flip(fleet, name)
        fleet.vllm.calls.clear()
        await fleet.verify()
        assert [doubt.tensors + doubt.files for doubt in fleet.doubts] == [(name,)]
        assert await step(fleet, 2) == reloads
        assert fleet.holds(2)
        assert ("/reset_prefix_cache" in dict(fleet.vllm.calls)) == bool(reloads)


@pytest.mark.extended
@pytest.mark.parametrize(("rebuild", "slots"), [("on_demand", 1), ("each_step", 1), ("each_step", 2)])
async def test_a_correct_engine_goes_on_after_a_build_has_met_the_damage(vllm, rebuild, slots):
    async with fleet_of(vllm, rebuild=rebuild, slots=slots) as fleet:
        await start(fleet)
        flip(fleet, "experts")
        for version in 2, 3:
            await step(fleet, version)
        assert await fleet.member.node.service.wait(STREAM, 3, PATIENCE_S)  # the engine's delta comes before the commit
        async with fleet.member.node.service.open_version(STREAM, 3):
            assert fleet.doubts
        assert await step(fleet, 4) == 0
        assert fleet.holds(4)


@pytest.mark.extended
async def test_a_new_gateway_clears_the_doubt_of_an_engine_that_is_behind(vllm):
    async with fleet_of(vllm) as fleet:
        await start(fleet)
        await fleet.stack.aclose()
        await publish(fleet, 2)
        await fleet.settled(2)
        flip(fleet, "experts")
        await fleet.verify()
        await fleet.start()
        assert [move.relative for move in (await fleet.gateway.at(2)).moves] == [True]
        assert (fleet.holds(2), fleet.replica.pending.base().version) == (True, 1)


@pytest.mark.extended
@pytest.mark.parametrize(("is_loaded", "status"), [(False, 200), (True, 503)])
async def test_an_answer_is_held_back_until_the_sums_have_decided(vllm, monkeypatch, is_loaded, status):
    go, clear_doubt = asyncio.Event(), Loader.clear_doubt

    async def held(*given):
        await go.wait()
        return await clear_doubt(*given)

    monkeypatch.setattr(Loader, "clear_doubt", held)
    async with fleet_of(vllm) as fleet:
        await start(fleet, "experts" * is_loaded)
        flip(fleet, "q")
        await fleet.verify()
        gate, waiting = fleet.gateway.updater.gate, []
        monkeypatch.setattr(
            gate, "until_cleared", lambda one, wait=gate.until_cleared: waiting.append(one) or wait(one)
        )
        await until(lambda: gate.state.doubters)
        running = asyncio.create_task(fleet.gateway.generate("/v1/completions"))
        await until(lambda: waiting)
        go.set()
        assert (await running).status == status


@pytest.mark.extended
async def test_no_prefix_outlives_wrong_weights_that_are_overwritten_before_their_check(vllm, monkeypatch):
    async def cache_version():
        return (await fleet.gateway.generate("/v1/completions", cache_salt="a")).headers["X-Weight-Version-Cache"]

    async def poll_and_doubt(**options):
        """Let a doubt and then a request arrive while the update has the engine lock, but the gate is still open."""
        await poll(**options)
        if asyncio.current_task() in updating and not running:
            fleet.replica.slots.doubts.add((0, 0), (1, 2), "wrong bytes", Damage(("experts",), ()))
            await until(lambda: updater.gate.state.doubters)
            running.append(asyncio.create_task(fleet.gateway.generate("/v1/completions", cache_salt="a")))
            await until(lambda: updater.gate.running)

    async with fleet_of(vllm, **EACH_STEP) as fleet:
        await fleet.load_damaged(IN_STEP_2)
        updater, running, updating = fleet.gateway.updater, [], []
        paused = updater.switch._paused
        updater.switch._paused = lambda *a, **k: updating.append(asyncio.current_task()) or paused(*a, **k)
        poll, updater.switch.prefixes.max_age = updater.monitor.poll, 4
        monkeypatch.setattr(updater.monitor, "poll", poll_and_doubt)
        assert await fleet.step(2) == "delta"
        await until(lambda: not updater.gate.state.doubters)
        assert ((await running[0]).status, await cache_version()) == (503, "2")
        await fleet.step(3)
        assert await cache_version() == "2"


async def test_an_engine_that_has_loaded_old_damaged_files_does_not_serve_them(vllm):
    async with fleet_of(vllm) as fleet:
        for version in 1, 2:
            await publish(fleet, version)
            await fleet.settled(version)
        flip(fleet, "experts")
        await fleet.start()
        assert [(move.version, move.method) for move in (await fleet.gateway.at(2)).moves] == [(1, "full"), (2, "full")]
        assert fleet.holds(2)


@pytest.mark.extended
async def test_an_engine_with_an_older_plugin_is_reloaded(vllm, monkeypatch):
    describe = Worker._describe
    monkeypatch.setattr(Worker, "_describe", lambda self: msgspec.structs.replace(describe(self), clears_doubts=False))
    async with fleet_of(vllm) as fleet:
        await start(fleet)
        flip(fleet, "experts")
        await fleet.verify()
        await fleet.gateway.until(lambda status: len(status.moves) == 2)
        assert await step(fleet, 2) == 1
