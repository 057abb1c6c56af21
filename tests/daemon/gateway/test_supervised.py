"""An engine that was started on a leased version is served without a reload, if the plugin finds that version in it."""

import asyncio

import msgspec
import pytest
from daemon.single import EACH_STEP

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import Model, ModelWorker, checkpoint, save
from daemon.gateway.plugin_host import supervised_gateway
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.engines.plugin_protocol import Command, Commit, ErrorKind, Reload, Reply
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.update import supervised
from patchswarm.daemon.gateway.update.loader import VersionRefusedError
from patchswarm.daemon.gateway.update.startup_files import StartupFiles


def weights(version):
    """A small step from the version before. `packed` is symmetric, so repacking does not change it."""
    tensors = checkpoint(1) | {"packed": torch.eye(16).bfloat16()}
    tensors["embed"][:version] += 1
    return tensors


class Host:
    def __init__(self, root, head, member, vllm, client, gateway, holds):
        self.root, self.head, self.member, self.client, self.vllm = root, head, member, client, vllm
        self.gateway, self.updater, self.holds = gateway, gateway.updater, holds

    async def publish(self, version, tensors=None, **files):
        folder = save(self.root / str(version), tensors or weights(version))
        for name, text in files.items():
            (folder / f"{name}.jinja").write_text(text)
        await self.head.publish("qwen", folder)

    async def start(self, tensors):
        await self.member.committed("qwen", 1)
        self.lease = await self.holds.enter_async_context(self.client.lease("qwen"))
        self.vllm.workers = [ModelWorker(Model(rank, tensors)) for rank in (0, 1)]

    async def hand_over(self):
        await self.updater.engine_started(self.lease, StartupFiles(self.lease.path), self.holds)

    async def begin(self, **files):
        """Publish version 1, and start an engine on it."""
        await self.publish(1, **files)
        await self.start(weights(1))
        await self.hand_over()

    async def methods_until(self, version):
        await until(lambda: self.updater.served and self.updater.switch.reports[-1].version == version)
        expected = [Model(rank, weights(version)).bits() for rank in (0, 1)]
        assert [worker.model.bits() for worker in self.vllm.workers] == expected
        return [move.method for move in self.updater.switch.reports]


@pytest.fixture
async def host(head, member, root, vllm):
    async with supervised_gateway(member.config.local.socket, vllm, delta_check=False) as running:
        yield Host(root, head, member, vllm, *running)


@pytest.mark.extended
@pytest.mark.parametrize("chosen_storage", [EACH_STEP | {"slots": 1}, EACH_STEP])
async def test_versions_that_arrive_during_the_start_follow_as_deltas(host):
    await host.publish(1)
    await host.start(weights(1))
    for version in range(2, 13):
        await host.publish(version)
    assert (host.vllm.calls, host.gateway.status().ready) == ([], False)
    await host.hand_over()
    assert (host.vllm.label, host.updater.served.version) == ("1", 1)
    first, *later = await host.methods_until(12)
    assert (first, set(later)) == ("start", {"delta"})
    assert host.vllm.count("/reset_prefix_cache") == 0


async def test_an_engine_that_loaded_something_else_is_reloaded_before_it_serves(host):
    await host.publish(1)
    await host.start(weights(1) | {"q": checkpoint(2)["q"]})
    await host.hand_over()
    assert "tensor 'q' differs" in host.updater.state.trouble
    await host.holds.aclose()
    assert await host.methods_until(1) == ["full"]


@pytest.mark.extended
async def test_an_engine_whose_lease_was_lost_is_reloaded(host):
    await host.publish(1)
    await host.start(weights(1))
    slots = host.member.node.replicas["qwen"].slots
    slots._book.void(host.lease.info.epoch, 1)
    await host.hand_over()
    assert "voided" in host.updater.state.trouble
    assert await host.methods_until(1) == ["full"]


async def test_a_version_that_leaves_a_weight_unloaded_is_refused(host):
    renamed = {name.replace("embed", "tokens"): tensor for name, tensor in weights(1).items() if name != "decay"}
    await host.publish(1, renamed)
    await host.start(renamed)
    with pytest.raises(VersionRefusedError, match=r"no tensor for the model's 'embed\.weight'"):
        await host.hand_over()
    assert host.updater.served is None


@pytest.mark.extended
async def test_a_new_template_of_the_same_size_is_not_slipped_in_by_a_delta(host):
    await host.begin(chat_template="one")
    await host.publish(2, chat_template="one")
    assert await host.methods_until(2) == ["start", "delta"]
    await host.publish(3, chat_template="two")
    assert await host.updater.wait_outdated() == "version 3 needs a restart: it changes the chat template"
    assert (host.vllm.label, host.updater.served) == ("2", None)


@pytest.mark.extended
@pytest.mark.parametrize("chosen_storage", [{}, EACH_STEP], ids=["on demand", "each step"])
async def test_an_engine_serves_until_its_turn_if_a_version_changes_a_frozen_tensor(host, monkeypatch):
    monkeypatch.setattr(ModelWorker, "why_frozen", lambda _self, name: "a kernel keeps it" * (name == "q"))
    await host.begin()
    await host.publish(2)
    assert await host.methods_until(2) == ["start", "delta"]
    pauses, changed = host.vllm.count("/pause"), {"q": checkpoint(2)["q"]}
    await host.publish(3, weights(3) | changed)
    await until(host.updater.state.needed_restart)
    assert await host.methods_until(2) == ["start", "delta"]
    assert (host.updater.served.version, host.vllm.count("/pause")) == (2, pauses)
    why = await host.updater.wait_outdated()
    assert why == "version 3 needs a restart: it changes 'q', but a kernel keeps it"

    host.updater.engine_stopped(why, planned=True)
    assert host.updater.state.model.missed_goal  # so serve starts it on the newest files
    await host.start(weights(3) | changed)
    await host.hand_over()
    await host.publish(4, weights(4) | changed)
    await until(lambda: host.updater.switch.reports[-1].version == 4)
    assert [move.method for move in host.updater.switch.reports][-2:] == ["start", "delta"]


@pytest.mark.extended
async def test_an_engine_that_can_serve_a_version_only_from_its_start_is_restarted_at_once(host):
    await host.begin()
    handle, writes = host.vllm.workers[1].handle, []

    def refusing(message):
        reply = handle(message)
        if isinstance(command := msgspec.json.decode(message, type=Command), Commit | Reload):
            writes.append(type(command))
            return Reply(error="new KV scales", error_kind=ErrorKind.RESTART_NEEDED.value)
        return reply

    host.vllm.workers[1].handle = refusing
    await host.publish(2)
    why = await host.updater.wait_outdated()
    assert (why, writes, host.updater.served) == ("version 2 needs a restart: new KV scales", [Commit], None)

    host.updater.engine_stopped(why, planned=True)
    assert host.updater.state.model.missed_goal  # so serve does not start it on version 1 again
    await host.start(weights(2))
    await host.hand_over()
    await host.publish(3)
    assert (await host.methods_until(3))[-2:] == ["start", "delta"]
    assert not host.updater._unusable.is_set()
    assert not host.updater.state.model.missed_goal


# time limits, and the pause that a full GPU needs at its start


@pytest.mark.extended
async def test_an_engine_that_freezes_in_a_commit_is_in_trouble_until_it_is_stopped(host):
    await host.begin()
    host.vllm.silent_after = "Commit"
    await host.publish(2)
    await until(lambda: host.vllm.silent_after == "")
    assert host.updater.state.trouble == ""
    host.vllm.workers_free.clear()  # an answered ping would end the commit, perhaps before it is seen to be overdue
    host.updater.limits.stall_s = 200 * MS
    await until(lambda: "--stall-timeout" in host.updater.state.trouble)
    host.updater.engine_stopped("it hangs")
    await until(lambda: host.gateway.status().state == "error" and not host.updater.context.model_lock.locked())
    assert host.vllm.count("/resume") == 0


@pytest.mark.parametrize("planned", [True, False])
async def test_an_update_that_a_stop_ends_is_a_failure_only_if_that_was_not_planned(host, planned):
    await host.begin()
    host.vllm.silent_after = "Commit"
    await host.publish(2)
    await until(lambda: host.vllm.silent_after == "")
    host.updater.engine_stopped("stopping vllm", planned=planned)
    host.updater.engine_stopped("starting vllm")
    await until(lambda: host.gateway.status().state == "error" and not host.updater.context.model_lock.locked())
    (stream,) = host.gateway.status().streams
    told = [each for each in (stream.failure, *stream.reasons) if "failed" in each]
    assert told == ([] if planned else ["the last update failed: the engine is being replaced"] * 2)
    host.updater.gate.dispatch(events.started("it is starting"))
    assert not host.updater.state.is_stop_planned, "the next engine's failures count again"


async def test_an_engine_that_cannot_generate_is_in_trouble_through_updates_until_it_is_stopped(host, monkeypatch):
    await host.begin()
    monkeypatch.setattr(host.updater.health, "_ask_for_token", lambda: asyncio.sleep(0, "CUDA error"))
    assert await host.updater.health.diagnose() == "CUDA error"
    hashed = asyncio.Event()
    monkeypatch.setattr(host.updater.slots, "repair_if_suspect", lambda _: hashed.wait())
    await host.publish(2)
    await until(lambda: host.updater.state.model.target)
    assert host.updater.state.trouble == "CUDA error"
    host.updater.engine_stopped("it serves nothing")
    assert host.updater.state.trouble == ""


async def test_workers_that_lack_memory_are_checked_in_a_pause_that_clears_the_cache(host):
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


@pytest.mark.extended
async def test_a_turn_that_a_long_update_has_outlasted_is_asked_for_again(host, monkeypatch):
    await host.begin(chat_template="one")
    await host.publish(2, chat_template="two")
    await until(host.updater.state.needed_restart)
    grants = asyncio.Queue()
    monkeypatch.setattr(supervised, "_TURN_S", 50 * MS)
    monkeypatch.setattr(host.updater.turns, "wait", grants.get)
    async with host.updater.context.model_lock:
        outdated = asyncio.create_task(host.updater.wait_outdated())
        grants.put_nowait(None)
        await until(grants.empty)
        await asyncio.sleep(200 * MS)
    async with host.updater.context.model_lock:
        assert host.updater.served.version == 1
    monkeypatch.setattr(supervised, "_TURN_S", PATIENCE_S)
    grants.put_nowait(None)
    assert (await outdated).startswith("version 2 needs a restart")


@pytest.mark.extended
async def test_an_update_that_has_waited_through_a_whole_restart_goes_on(host, monkeypatch):
    await host.begin()
    hashed = asyncio.Event()
    monkeypatch.setattr(host.updater.slots, "repair_if_suspect", lambda _: hashed.wait())
    await host.start(weights(1))
    await host.publish(2)
    await until(lambda: host.updater.state.model.target)
    host.updater.engine_stopped("it has crashed")
    await host.hand_over()
    hashed.set()
    assert (await host.methods_until(2))[-1] == "delta"
