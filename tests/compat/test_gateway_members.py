"""The gateway's released members still work, although they moved into its parts or into the compat package."""

import importlib
from types import SimpleNamespace

import pytest

from patchswarm import StreamState, StreamStatus
from patchswarm.daemon.gateway.admission import AdmissionGate
from patchswarm.daemon.gateway.drivers.openai import OpenAiEngine
from patchswarm.daemon.gateway.drivers.sglang import SglangEngine
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine
from patchswarm.daemon.gateway.errors import EngineUnavailableError
from patchswarm.daemon.gateway.update.follower import Follower, Target
from patchswarm.daemon.gateway.update.loader import Loader
from patchswarm.daemon.gateway.update.updater import Updater
from patchswarm.daemon.gateway.version_policy import Applied

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


async def test_an_updater_is_wired_and_read_through_its_released_members():
    async def running():
        return SimpleNamespace(label=None, path=None)

    gate, engine = AdmissionGate(), SimpleNamespace(name="openai", loads=False, running=running)
    updater = Updater(engine, gate, SimpleNamespace(), quiesce=False, drain_s=1, loader=SimpleNamespace())
    follower = Follower(None, Target("s"), updater.wake)
    updater.followers = (follower,)
    assert updater.followers == (follower,)
    await updater.look()
    assert (gate.blocked, updater.engine_failure) == ("", "")
    updater.mistrust("a wrong label")
    assert gate.blocked == "the engine is not available: a wrong label"
    assert (updater.machine.state, updater.target, updater.moves) == ("idle", None, [])
    assert (updater.failure, updater.refusal(follower)) == ("", "")
    with pytest.raises(EngineUnavailableError, match="follows no stream"):
        await updater.verify("other")


@pytest.mark.parametrize(("version", "withdrew"), [(1, False), (2, False), (3, True)])
def test_a_follower_tells_whether_the_daemon_is_behind_the_engine(version, withdrew):
    follower = Follower(None, Target("s"), lambda: None)
    assert not follower.withdrew(Applied(0, version, "m")), "the daemon has not answered yet"
    follower.failure, follower.status = "", SimpleNamespace(current=SimpleNamespace(epoch=0, version=2))
    assert follower.withdrew(Applied(0, version, "m")) is withdrew


@pytest.mark.parametrize("name", ["head", "current"])
def test_the_gateway_reads_a_property_that_a_follower_overrides(name):
    mixin = type("Capped", (), {name: property(lambda self: min(getattr(super(mixin, self), name), (0, 3)))})

    class Capped(mixin, Follower):
        pass

    capped, plain = (kind(None, Target("s"), lambda: None) for kind in (Capped, Follower))
    for number in 2, 5:
        version = SimpleNamespace(epoch=0, version=number)
        capped.status = plain.status = SimpleNamespace(head=version, current=version, progress=None, state="ready")
        assert getattr(capped, name) == getattr(capped.view, name) == (0, min(number, 3))
        assert getattr(plain.view, name) == (0, number)
        assert bool(capped.on_its_way()) == (number > 3)


def test_a_follower_assigns_before_the_constructor_and_sees_our_assignments():
    failures = []

    class Watching(Follower):
        failure = property(lambda _: failures[-1], lambda _, why: failures.append(why))

        def __init__(self):
            self.status, self.held = None, []
            super().__init__(None, Target("s"), lambda: None)

    Watching().view.observe(StreamStatus(stream="s", state=StreamState.WAITING), None, 0)
    assert failures == ["the daemon has not been contacted yet", ""]


@pytest.mark.parametrize(("calls_super", "mode"), [(False, "full"), (True, "delta")])
async def test_a_loader_assigns_its_mode_before_or_without_the_constructor(calls_super, mode):
    class Own(Loader):
        def __init__(self):
            self.mode = "full"
            assert self.mode == "full"
            if calls_super:
                super().__init__(None, "delta", "unused")

    gate, engine = AdmissionGate(), SimpleNamespace(name="openai", loads=False)
    updater = Updater(engine, gate, SimpleNamespace(), quiesce=False, drain_s=1, loader=Own())
    assert updater.loader.mode == gate.state.profile.mode == mode


async def test_the_route_sets_are_those_of_the_route_tables():
    assert "/update_weights_from_disk" in SglangEngine.blocked_routes
    assert "/collective_rpc" in VllmEngine.blocked_routes
    async with OpenAiEngine("http://127.0.0.1:1", load_timeout_s=1, reload_path="/reload") as engine:
        assert engine.blocked_routes == {"/reload"}
    for path in ("patchswarm.daemon.gateway.proxy", "patchswarm.daemon.local.gateway.proxy"):
        assert "/v1/completions" in importlib.import_module(path).VERSIONED_ROUTES
