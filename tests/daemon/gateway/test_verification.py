"""Continuous verification: its schedule, and passes with a real daemon and the plugin's real workers."""

import mmap

import pytest

pytest.importorskip("torch")

from daemon.engines.sharded_model import Model, weights
from prometheus_client.parser import text_string_to_metric_families
from support.timing import MS, until

from daemon.gateway import host
from patchswarm.daemon.engines.checks import comparison
from patchswarm.daemon.engines.plugin_protocol import Reply
from patchswarm.daemon.gateway.update.checks import verifier as _verifier
from patchswarm.daemon.gateway.update.checks.verification import Verification


@pytest.fixture
def short_slices(monkeypatch):
    monkeypatch.setattr(comparison, "SLICE_S", 0)
    monkeypatch.setattr(comparison, "STEP_ELEMENTS", 1)


def slices(vllm):
    return sum("Compare" in str(body) for _, body in vllm.calls)


def test_a_pass_hurries_when_it_is_late_and_the_next_ends_within_the_period():
    now = [0.0]
    schedule = Verification(100, lambda: now[0])
    assert (schedule.wait_s, schedule.late) == (50, False)
    now[0] = 50
    schedule.begin()
    schedule.record(1, [Reply(pending=True, compared=2, elements=10), Reply(compared=4, elements=4)])
    for now[0], rest_s in [(59, 3), (61, 0.25)]:
        assert (schedule.info.progress, schedule.rest_s(1)) == (0.2, rest_s)
    now[0] = 70
    schedule.record(2, [Reply(compared=10, elements=10, repacked=3), Reply(compared=4, elements=4)])
    info = schedule.info
    assert (info.version, info.duration_s, info.elements, info.unchecked, info.progress) == (2, 20, 14, 3, None)
    assert now[0] + schedule.wait_s + 2 * info.duration_s <= now[0] + 100


@pytest.mark.extended
async def test_one_wrong_element_is_found_repaired_and_counted(serve, step, vllm, short_slices):
    async with serve(verify_period_s=200 * MS) as gateway:
        await step(gateway, 1)
        first = (await gateway.until(lambda status: status.verification.passes)).verification
        assert slices(vllm) > 2
        vllm.workers[1].model.experts.weight[2, 11, 15] += 1
        found = (await gateway.until(lambda status: len(status.moves) == 2)).verification
        await gateway.until(lambda status: status.verification.passes > found.passes)
        async with gateway.session.get(f"{gateway.url}/patchswarm/metrics") as response:
            families = text_string_to_metric_families(await response.text())
    metrics = {each.name.removeprefix("patchswarm_gateway_"): each.value for one in families for each in one.samples}
    assert vllm.workers[1].model.bits() == Model(1, weights(1)).bits()
    assert (found.last_mismatch, metrics["verify_mismatches_total"]) == ("experts", 1)
    assert metrics["verify_completed_timestamp_seconds"] > first.completed_at
    assert metrics["verify_elements"] == first.elements == 30 * 16 + 16 * 16 + 2 * 8 * 16 + 3 * 16 * 24 + 16 * 16 + 4


@pytest.mark.extended
@pytest.mark.parametrize(("chosen_storage", "update"), [({"slots": 1}, "auto"), ({}, "full")])
async def test_a_pass_survives_updates_between_all_its_slices(
    serve, step, head, vllm, short_slices, monkeypatch, update
):
    monkeypatch.setattr(_verifier, "LEASE_S", 0)  # one slice per lease

    async def starve(verifier, _follower):
        verifier.schedule.postpone("the slot has moved on")

    monkeypatch.setattr(_verifier.EngineVerifier, "run", starve)
    monkeypatch.setattr(Verification, "starved", True)
    async with serve(verify_period_s=MS, update=update, delta_check=False) as gateway:
        for version in range(1, 12):
            await step(gateway, version)
            # The slice follows under the update's lease, which would make a head with one slot refuse the next publish.
            await until(lambda: not head.node.replicas[host.STREAM].slots.leases.count())
            if (info := gateway.status.verification).passes:
                break
    assert (info.passes, info.mismatches) == (1, 0), info
    assert 2 < slices(vllm) <= version


@pytest.mark.extended
async def test_damage_in_the_slot_does_not_reach_the_engine(serve, step, head, vllm, monkeypatch):
    async with serve(verify_period_s=200 * MS) as gateway:
        await step(gateway, 1)
        await head.settled(host.STREAM)
        (held,) = await head.node.service.versions(host.STREAM)
        # Damage that changes no file time, such as a memory error, is invisible to the daemon until it hashes.
        monkeypatch.setattr(head.node.replicas[host.STREAM].slots._directories, "audit", lambda _slot: False)
        with open(f"{held.path}/model.safetensors", "r+b") as file, mmap.mmap(file.fileno(), 0) as data:  # noqa: ASYNC230, PTH123
            data[-1] ^= 1
        (follower,), model = gateway.updater.followers, gateway.updater.state.model
        status = await gateway.until(lambda _: model.applied and follower.doubts.cleared(model.applied))
    assert (status.verification.mismatches, len(status.moves)) == (0, 1)
    assert [worker.model.bits() for worker in vllm.workers] == [Model(rank, weights(1)).bits() for rank in (0, 1)]


@pytest.mark.extended
async def test_an_update_asks_for_the_condition_once_and_compares_nothing_that_is_not_due(serve, step, vllm):
    async with serve(watch_s=600, delta_check=False) as gateway:
        await step(gateway, 1)
        await gateway.until(lambda status: status.layout)
        vllm.calls.clear()
        await step(gateway, 2)
    assert (sum("Describe" in str(body) for _, body in vllm.calls), slices(vllm)) == (1, 0)


async def test_without_the_plugin_the_status_says_why_nothing_is_compared(serve, vllm):
    vllm.workers = ()
    async with serve(verify_period_s=10 * MS) as gateway:
        status = await gateway.until(lambda status: status.verification.problem)
    assert "plugin" in status.verification.problem
    assert status.verification.completed_at is None
