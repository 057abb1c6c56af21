"""A gateway loads files that are behind and catches up by deltas: real daemons, and the plugin's real workers."""

from functools import partial
from unittest.mock import AsyncMock

import pytest

pytest.importorskip("torch")

from daemon.engines.sharded_model import Model, ModelWorker
from daemon.gateway.plugin_host import supervised_gateway, weights
from support.timing import PATIENCE_S

from daemon.gateway import host
from patchswarm.daemon.gateway.update.loader import Loader, VersionRefusedError
from patchswarm.daemon.gateway.update.startup_files import StartupFiles
from patchswarm.daemon.ipc.errors import NotRunningError

pytestmark = pytest.mark.extended

REQUEST = {"model": "qwen", "prompt": "a", "max_tokens": 1}


async def test_a_load_takes_the_files_as_they_are_and_no_request_gets_their_version(idle, monkeypatch):
    await idle.miss(2, 3)
    before, reload, plan, answers = idle.slot_files(), Loader.reload, Loader.plan_without_files, []

    async def slow_reload(self, load, *, reset):
        await reload(self, load, reset=reset)
        await idle.commit(4)

    async def asking(self, *arguments, **options):
        answers.append(((await idle.gateway.ask("/v1/completions", REQUEST)).status, idle.gateway.status.reasons))
        return await plan(self, *arguments, **options)

    monkeypatch.setattr(Loader, "reload", slow_reload)
    monkeypatch.setattr(Loader, "plan_without_files", asking)
    await idle.start()
    await idle.serving(4)
    assert idle.moves() == [(1, "full"), (4, "delta")]
    assert answers == [(503, ["the engine is catching up with version 4"])]
    assert (await idle.gateway.ask("/v1/completions", REQUEST)).json()["weight_version"] == "4"
    assert idle.slot_files() == before


@pytest.mark.parametrize(("config", "settings"), [({"rms_norm_eps": 0.2}, {}), (None, {"update": "full"})])
async def test_the_files_are_rebuilt_first_if_deltas_cannot_follow_the_load(idle, config, settings):
    await idle.publish(2, config)
    assert await idle.member.node.service.wait(host.STREAM, 2, PATIENCE_S)
    await idle.start(**settings)
    await idle.serving(2)
    assert idle.moves() == [(2, "full")]


async def test_a_failed_catch_up_is_followed_by_a_load_of_the_current_version(idle, monkeypatch):
    await idle.miss(2)
    monkeypatch.setattr(idle.vllm.workers[1], "_commit", lambda _command: 1 / 0)
    await idle.start()
    await idle.serving(2)
    assert idle.moves() == [(1, "full"), (2, "full")]


async def test_a_refused_catch_up_is_followed_by_a_load_of_the_current_version(idle, monkeypatch):
    refuse = AsyncMock(side_effect=VersionRefusedError("--update delta is not possible"))
    await idle.miss(2)
    monkeypatch.setattr(Loader, "plan_without_files", refuse)
    await idle.start()
    await idle.serving(2)
    assert idle.moves() == [(1, "full"), (2, "full")]


async def test_a_new_config_during_the_load_does_not_keep_the_engine_from_the_version_before_it(idle, monkeypatch):
    await idle.miss(2)
    reload = Loader.reload

    async def slow_reload(self, load, *, reset):
        await reload(self, load, reset=reset)
        await idle.commit(3, config={"rms_norm_eps": 0.2})

    monkeypatch.setattr(Loader, "reload", slow_reload)
    await idle.start()
    status = await idle.gateway.until(lambda status: status.last_error)
    assert (idle.moves(), status.ready) == ([(1, "full"), (2, "delta")], True)
    idle.assert_holds(2)


async def test_a_daemon_that_restarts_as_the_engine_comes_up_costs_no_second_load(idle, monkeypatch):
    idle.weights = partial(weights, symmetric=True)
    await idle.miss(2)
    idle.vllm.workers = [ModelWorker(Model(rank, idle.weights(2))) for rank in (0, 1)]
    async with supervised_gateway(idle.socket, idle.vllm) as (client, gateway, holds):
        lease = await holds.enter_async_context(client.lease(host.STREAM))
        ask, failures = client._connection.ask, [NotRunningError("no daemon answers")] * 2

        async def restarting(call):
            if failures:
                raise failures.pop()
            return await ask(call)

        monkeypatch.setattr(client._connection, "ask", restarting)
        await gateway.updater.engine_started(lease, StartupFiles(lease.path), holds)
        assert ([each.method for each in gateway.status().moves], failures) == (["start"], [])
        assert idle.member.node.replicas[host.STREAM].slots.leases.count() == 0
