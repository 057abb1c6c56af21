"""Drivers, services and arguments that were written against a release still fit the classes that take them."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.config.schema import Storage
from patchswarm.daemon.gateway.admission import AdmissionGate
from patchswarm.daemon.gateway.control.update_calls import UpdateCalls
from patchswarm.daemon.gateway.drivers.base import Condition, EngineRefusedError
from patchswarm.daemon.gateway.drivers.limits import LOAD_S, EngineLimits
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine
from patchswarm.daemon.gateway.update.updater import Updater
from patchswarm.daemon.ipc.errors import UnknownRouteError
from patchswarm.daemon.node.api.routes.streams import StreamEndpoints
from patchswarm.daemon.node.replica.upkeep.retention import Retention

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def driver_of_updater(engine):
    updater = Updater(engine, AdmissionGate(), SimpleNamespace(), quiesce=False, drain_s=1, loader=SimpleNamespace())
    return updater.context.engine


async def test_a_released_driver_keeps_its_own_members_and_gets_the_newer_ones():
    class Released:
        name = "own"

        async def base_model(self):
            return "/base"

    driver = driver_of_updater(released := Released())
    assert (driver.name, await driver.base_model()) == ("own", "/base")
    assert (driver.ranks, driver.limits.load_s, await driver.condition()) == (1, LOAD_S, Condition())
    for command in ("drop_embeddings", "retract", "abort_all"):
        with pytest.raises(EngineRefusedError, match=command):
            await getattr(driver, command)()
    driver.renamed = ("a", "b")
    assert released.renamed == ("a", "b")
    assert not hasattr(driver, "no_such_member")


def test_a_current_driver_is_used_directly():
    engine = VllmEngine("http://127.0.0.1:1", load_timeout_s=1)
    assert driver_of_updater(engine) is engine


async def test_a_released_service_refuses_to_attach_a_lease():
    call = SimpleNamespace(stream="s", lease="1", body=SimpleNamespace(ttl_s=1))
    with pytest.raises(UnknownRouteError, match="attach"):
        await StreamEndpoints(service=SimpleNamespace()).attach(call)


@pytest.mark.parametrize("given", [{"timeout_s": 7}, {"timeout_s": EngineLimits(7)}, {"limits": EngineLimits(7)}])
def test_update_calls_take_seconds_in_place_of_limits(given):
    assert UpdateCalls(None, {}, **given)._limits.load_s == 7
    assert UpdateCalls(None, {}, *given.values())._limits.load_s == 7


def test_a_protected_patch_is_in_use_until_its_last_context_ends():
    driver = SimpleNamespace(view=SimpleNamespace(planned=lambda _stream: {b"planned"}))
    retention = Retention(driver, SimpleNamespace(names=list), Storage(), publisher=False)
    replica = SimpleNamespace(
        stream="s",
        schedule=SimpleNamespace(needed=set),
        reader=SimpleNamespace(patches=SimpleNamespace(kept={})),
        pending=SimpleNamespace(to_mark=list),
        rebuilds=SimpleNamespace(catch_up=SimpleNamespace(held=[])),
    )
    patches = [SimpleNamespace(attempt=b"protected")]
    with retention.protecting(patches):
        with retention.protecting(patches):
            pass
        assert retention._in_use(replica) == {b"planned", b"protected"}
    assert retention._in_use(replica) == {b"planned"}
