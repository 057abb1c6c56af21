"""Hooks through a restart and a replacement of the head. The daemons are real, and run in the test's event loop."""

import asyncio
import os
import re
import shutil
import time
from types import SimpleNamespace

import numpy as np
import pytest
from daemon.nodes import free_port
from daemon.single import head_of
from safetensors.numpy import save_file
from support.daemons.trainer_head import tensors_of
from support.timing import MS, PATIENCE_S, until

from patchswarm import Client, Publisher
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations import miles, openrlhf, slime
from patchswarm.daemon.integrations.rank_publisher import numbers_of
from patchswarm.daemon.integrations.trl import FleetRollout, PatchswarmCallback
from patchswarm.daemon.integrations.verl import PatchswarmCheckpointEngine
from patchswarm.daemon.ipc.errors import BarrierTimeoutError, NotRunningError
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.trainer import collective, outage, retry


def weights(steps):
    values = np.random.default_rng(0).integers(0, 256, 400_000, np.uint8)
    values[::1000] += steps
    return values


def step(publisher, steps):
    return begin(publisher.publish, {"w": weights(steps)})


async def check(host, version, steps):
    slot = await host.committed("s", version)
    assert (slot.version, tensors_of(slot.path)["w"][2]) == (version, weights(steps).tobytes())


def add(head, name, **options):
    return head.add(name, site=head.config.node.site, listen=f"127.0.0.1:{free_port()}", **options)


@pytest.fixture
async def head(root, monkeypatch):
    monkeypatch.setattr(outage, "PAUSE_S", 100 * MS)
    monkeypatch.setattr(outage, "_HOOK_RETRY_S", PATIENCE_S)
    async with head_of(root, min_interval_s=0.0) as running:
        monkeypatch.setenv("PATCHSWARM_SOCKET", str(running.socket))
        yield running


def begin(function, *arguments, **options):
    return asyncio.ensure_future(asyncio.to_thread(function, *arguments, **options))


def hooked(node):
    """Return a user's publisher after the tutorial has given it to the hooks."""
    callback = PatchswarmCallback(Publisher("s", client=Client(node.config.local.socket)))
    FleetRollout("127.0.0.1:1", callback)
    return callback.publisher


def hooks(root):
    """Return one publish of each hook that needs no framework, by the name of its stream."""
    for name in ("weight_v000001", "checkpoint-1"):
        (root / name).mkdir()
        save_file({"w": np.arange(9)}, root / name / "model.safetensors")
    folder, state = root / "weight_v000001", SimpleNamespace(global_step=1, is_world_process_zero=True)
    strategy = SimpleNamespace(save_model=lambda *_: None, is_rank_0=lambda: True)

    def verl():
        (engine := PatchswarmCheckpointEngine(2**20, is_master=True, stream="verl")).prepare()
        asyncio.run(engine.send_weights([("w", np.arange(9))]))

    return {
        "trl": lambda: PatchswarmCallback(Publisher("trl")).on_save(SimpleNamespace(output_dir=root), state, None),
        "slime": lambda: slime.publish_weights(SimpleNamespace(patchswarm_stream="slime"), folder, []),
        "miles": lambda: miles.publish_weights(SimpleNamespace(patchswarm_stream="miles"), folder, []),
        "openrlhf": lambda: openrlhf.publish_saves(strategy, "openrlhf").save_model(None, None, folder),
        "verl": verl,
    }


@pytest.mark.extended
async def test_hooks_wait_for_a_stopped_head_and_a_bare_publisher_does_not(head, root, caplog):
    await head.stop()
    calls = {name: begin(call) for name, call in hooks(root).items()}
    await until(lambda: caplog.text.count(f"waiting up to {PATIENCE_S:.0f} s for the daemon") == len(calls))
    for impatient in (Publisher("s"), PatchswarmCallback(Publisher("s", retry_s=0)).publisher):
        with pytest.raises(NotRunningError):
            impatient.fleet()
    assert caplog.text.count("waiting up to") == len(calls)
    head = await head.enter(head.again())
    await asyncio.gather(*calls.values())
    for name in calls:
        slot = await head.committed(name, 1)
        assert (slot.version, tensors_of(slot.path)["w"][2]) == (1, np.arange(9).tobytes())


@pytest.mark.parametrize("is_old_home", [False, True])
def test_a_wrong_address_fails_at_once(tmp_path, monkeypatch, caplog, is_old_home):
    monkeypatch.setenv("PATCHSWARM_SOCKET", str(tmp_path / "none"))
    monkeypatch.setenv("PATCHSWARM_RETRY_S", "5")
    calls = hooks(tmp_path)
    if is_old_home:
        (tmp_path / "catalog.sqlite").touch()
        os.utime(tmp_path, (0, 0))
    for call in (*calls.values(), Publisher("s").fleet):
        with pytest.raises(NotRunningError):
            call()
    assert "waiting" not in caplog.text


@pytest.mark.extended
async def test_the_variable_gives_a_bare_publisher_a_limit(head, monkeypatch, caplog):
    monkeypatch.setenv("PATCHSWARM_RETRY_S", "0.2")
    await step(Publisher("s"), 1)
    await head.stop()
    shutil.rmtree(head.home.root)
    with pytest.raises(NotRunningError):
        await step(Publisher("s"), 1)
    assert "gave up waiting for the daemon or the head after 0.2 s" in caplog.text
    monkeypatch.setenv("PATCHSWARM_RETRY_S", "-1")
    with pytest.raises(BadInputError, match="PATCHSWARM_RETRY_S"):
        Publisher("s")


@pytest.mark.extended
async def test_a_restart_neither_ends_a_barrier_nor_uses_up_its_timeout(head):
    await step(publisher := Publisher("s", retry_s=60), 1)
    short, long = (begin(publisher.wait_fleet, until="committed", hosts=n, timeout_s=s) for n, s in [(2, 1), (1, 60)])
    await until(lambda: "s" in head.driver.swarm.reports.observed)
    await head.stop()
    assert not (await asyncio.wait([long], timeout=1))[0]
    was_waiting, restarted_s = not short.done(), time.monotonic()
    await head.enter(head.again())
    with pytest.raises(BarrierTimeoutError):
        await short
    assert not was_waiting or time.monotonic() > restarted_s + 1
    await add(head, "host")
    assert ((await long).version, (await long).reached) == (1, 1)


@pytest.mark.extended
async def test_only_a_host_that_keeps_up_holds_a_publish(head, monkeypatch, caplog):
    monkeypatch.setattr(retry, "COPY_S", 100 * MS)
    monkeypatch.setattr(retry, "_QUIET_S", 100 * MS)
    publisher, peers = await begin(hooked, head), head.driver.peers
    await step(publisher, 1)
    await add(head, "host")
    await begin(publisher.wait_fleet, until="committed")
    run = peers.run_effect
    peers.run_effect = lambda effect: type(effect).__name__ == "Serve" or run(effect)
    assert [await step(each, n) for n, each in enumerate((publisher, await begin(hooked, head)), 2)] == [2, 3]
    assert re.findall(rf"waiting up to {100 * MS:g} s for version (\d) of s to reach a host", caplog.text) == ["2"]


async def test_a_rank_keeps_its_claim_to_publish_while_its_daemon_restarts(head):
    claim = await begin(collective._claim, publisher := Publisher("s"))
    await head.stop()
    assert claim == collective._claim(publisher) == 1


@pytest.mark.virtual_clock
@pytest.mark.extended
@pytest.mark.parametrize("by_token", [False, True], ids=["on-the-head", "by-token"])
@pytest.mark.parametrize("withheld", ["Serve", "Serve Send"], ids=["announced", "unannounced"])
async def test_a_version_that_dies_with_the_head_is_published_again(
    head, root, monkeypatch, caplog, by_token, withheld
):
    host = await add(head, "host")
    publisher = await begin(hooked, await add(head, "trainer", publishes="s") if by_token else head)
    await check(host, await step(publisher, 1), 1)
    (saved := root / "backup").write_bytes(backup.create(head.home))
    await check(host, await step(publisher, 2), 2)

    run, is_lost, acknowledged = head.driver.peers.run_effect, retry.Attempts.is_lost, []
    head.driver.peers.run_effect = lambda effect: type(effect).__name__ in withheld.split() or run(effect)
    monkeypatch.setattr(retry.Attempts, "is_lost", lambda *both: acknowledged.append(both[1].version) or is_lost(*both))
    publishing = step(publisher, 3)
    await until(lambda: acknowledged)
    await head.stop()
    await until(lambda: "waiting up to" in caplog.text)
    shutil.rmtree(head.home.root)
    backup.restore(saved, head.home, {}, takes_over=True)
    await head.enter(head.again())

    assert (await publishing, acknowledged) == (4, [3, 4])
    await check(host, 4, 3)
    assert publisher.last.ratio > 20
    assert list(numbers_of(publisher.last)) == [3, 4]
    await check(host, await step(publisher, 4), 4)
    assert host.snapshots("s") == [1]
