"""What the supervisor of an engine sees of its time limits, and the pause that a full GPU needs at its start."""

import asyncio

import msgspec
from daemon.gateway.test_supervised import host, weights  # noqa: F401
from support.timing import until

from patchswarm.daemon.gateway.update import supervised


async def test_an_engine_that_freezes_in_a_commit_is_in_trouble_until_it_is_stopped(host):  # noqa: F811
    await host.publish(1)
    await host.start(weights(1))
    await host.hand_over()
    host.vllm.silent_after = "Commit"
    await host.publish(2)
    await until(lambda: host.vllm.silent_after == "", 60)
    assert host.updater.state.trouble == ""
    host.vllm.workers_free.clear()  # an answered ping would end the commit, perhaps before it is seen to be overdue
    host.updater.limits.stall_s = 0.2
    await until(lambda: "--stall-timeout" in host.updater.state.trouble, 60)
    host.updater.engine_stopped("it hangs")
    await until(lambda: host.gateway.status().state == "error" and not host.updater.context.model_lock.locked(), 60)
    assert host.vllm.count("/resume") == 0


async def test_an_engine_that_cannot_generate_is_in_trouble_through_updates_until_it_is_stopped(host, monkeypatch):  # noqa: F811
    await host.publish(1)
    await host.start(weights(1))
    await host.hand_over()
    monkeypatch.setattr(host.updater.health, "_ask_for_token", lambda: asyncio.sleep(0, "CUDA error"))
    assert await host.updater.health.diagnose() == "CUDA error"
    hashed = asyncio.Event()
    monkeypatch.setattr(host.updater.slots, "repair_if_suspect", lambda _: hashed.wait())
    await host.publish(2)
    await until(lambda: host.updater.state.model.target, 60)
    assert host.updater.state.trouble == "CUDA error"
    host.updater.engine_stopped("it serves nothing")
    assert host.updater.state.trouble == ""


async def test_workers_that_lack_memory_are_checked_in_a_pause_that_clears_the_cache(host):  # noqa: F811
    await host.publish(1)
    await host.start(weights(1))
    handle, paused = host.vllm.workers[0].handle, {}

    def starve(message):
        paused[msgspec.json.decode(message)["type"]] = host.vllm.paused
        return msgspec.structs.replace(handle(message), starved=True)

    host.vllm.workers[0].handle = starve
    await host.hand_over()
    assert (paused["Inspect"], paused["Loaded"], host.vllm.paused) == (False, True, False)
    assert dict(host.vllm.calls)["/pause"] == {"mode": "keep"}
    assert await host.methods_until(1) == ["start"]


async def test_a_turn_that_a_long_update_has_outlasted_is_asked_for_again(host, monkeypatch):  # noqa: F811
    await host.publish(1, chat_template="one")
    await host.start(weights(1))
    await host.hand_over()
    await host.publish(2, chat_template="two")
    await until(host.updater.turns.current, 60)
    grants = asyncio.Queue()
    monkeypatch.setattr(supervised, "_TURN_S", 0.05)
    monkeypatch.setattr(host.updater.turns, "wait", grants.get)
    async with host.updater.context.model_lock:
        outdated = asyncio.create_task(host.updater.wait_outdated())
        grants.put_nowait(None)
        await until(grants.empty)
        await asyncio.sleep(0.2)
    async with host.updater.context.model_lock:
        assert host.updater.served.version == 1
    monkeypatch.setattr(supervised, "_TURN_S", 60)
    grants.put_nowait(None)
    assert (await outdated).startswith("version 2 needs a restart")


async def test_an_update_that_has_waited_through_a_whole_restart_goes_on(host, monkeypatch):  # noqa: F811
    await host.publish(1)
    await host.start(weights(1))
    await host.hand_over()
    hashed = asyncio.Event()
    monkeypatch.setattr(host.updater.slots, "repair_if_suspect", lambda _: hashed.wait())
    await host.start(weights(1))
    await host.publish(2)
    await until(lambda: host.updater.state.model.target, 60)
    host.updater.engine_stopped("it has crashed")
    await host.hand_over()
    hashed.set()
    assert (await host.methods_until(2))[-1] == "delta"
