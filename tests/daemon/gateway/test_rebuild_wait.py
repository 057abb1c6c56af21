"""While a host that rebuilds on demand makes a version's files, the engine is left alone and the status says why."""

import asyncio
from types import SimpleNamespace

from daemon.single import until

from patchswarm import AsyncClient
from patchswarm.daemon.gateway.update.checks import sum_health
from patchswarm.daemon.gateway.update.group_lease import Group


async def test_an_engine_without_the_plugin_serves_its_version_until_the_next_is_rebuilt(open_gateway, node, sglang):
    node.rebuilt = asyncio.Event()
    await node.commit(1)
    gateway = await open_gateway(sglang)
    status = await gateway.until(lambda status: status.awaits_files)
    assert "the files are being rebuilt" in status.reasons
    node.rebuilt.set()
    assert (await gateway.at(1)).moves[-1].files_reason == "the engine holds no known version"

    node.rebuilt.clear()
    await node.commit(2)
    status = await gateway.until(lambda status: status.awaits_files)
    assert (status.ready, "plugin" in status.files_reason) == (True, True)
    assert (await gateway.generate()).json()["meta_info"]["weight_version_end"] == 1
    assert sglang.count("/pause_generation") == 1
    node.rebuilt.set()
    assert (await gateway.at(2)).moves[-1].files_reason == status.files_reason
    await node.until(lambda: not node.open_leases)


async def test_a_rebuild_may_outlast_the_clients_time_limit(local):
    node, socket = local
    node.rebuilt = asyncio.Event()
    await node.commit(1)

    async def hold(group, version):
        async with group.holding(version) as lease:
            return lease.version

    async with AsyncClient(socket) as client, AsyncClient(socket, timeout_s=0.2) as hasty, Group(client) as group:
        leases = [client.lease, hasty.lease]
        client.lease = lambda *given, **options: leases.pop()(*given, **options)  # noqa: PLW0108
        holding = asyncio.create_task(hold(group, await client.version("qwen")))
        await until(lambda: not leases)
        node.rebuilt.set()
        assert await holding == 1


def test_only_a_mismatch_that_a_reload_does_not_cure_rules_out_the_sums_for_a_while():
    now, withdrawn = [0.0], []
    serving = SimpleNamespace(model=SimpleNamespace(target=None), distrust=lambda _target, why: withdrawn.append(why))
    health = sum_health.SumHealth(SimpleNamespace(relative_problem=""), serving, lambda: now[0])
    health.mismatch("pass", "one")
    health.passed("pass")
    health.mismatch("pass", "two")
    assert health.problem() == ""
    health.passed("delta")  # it proves only the elements that it changes
    health.mismatch("pass", "three")
    assert health.problem().endswith("a reload did not help: three")
    assert withdrawn == ["one", "two", "three"]
    now[0] = sum_health.RETRY_S
    assert health.problem() == ""
