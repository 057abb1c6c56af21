"""One host's delta check serves others: real daemons, and the plugin's real workers on two ranks of the stand-in."""

import asyncio
import itertools

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from click.testing import CliRunner
from daemon.engines.sharded_model import ModelWorker, new_workers
from support.timing import MS, until

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.engines import worker
from patchswarm.daemon.engines.checks.identity import identity
from patchswarm.daemon.engines.plugin_protocol import Findings, Reply
from patchswarm.daemon.gateway.update.shared_check import SharedCheck
from patchswarm.daemon.ipc.errors import NotRunningError
from patchswarm.daemon.ipc.fleet import Vouches
from patchswarm.daemon.node.service import fleet_service


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(fleet_service, "_EXPIRY_S", 50 * MS)


async def vouch(node, *words):
    line = ["vouch", *words, f"--socket={node.config.local.socket}"]
    result = await asyncio.to_thread(CliRunner().invoke, main, line)
    assert result.exit_code == 0, result.output
    return result.output


def record(node, observer):
    return observer.node.driver.swarm.gossip.nodes.get(node.node.driver.node)


@pytest.mark.slow
async def test_a_new_engine_skips_exactly_the_checks_for_which_the_head_vouches(idle, root, monkeypatch):
    caches, head, member = itertools.count(), idle.head, idle.member
    name = member.node.driver.node.hex()

    async def new_engine(version, build="one build"):
        await idle.stack.aclose()
        monkeypatch.setenv("XDG_CACHE_HOME", str(root / f"cache{next(caches)}"))
        monkeypatch.setattr(ModelWorker, "identity", build)
        idle.vllm.workers = new_workers()
        await idle.start(delta_check=True)
        await idle.serving(version)

    await new_engine(1)
    assert (await idle.step(2)).checked
    await until(lambda: record(member, head).checks)
    await vouch(head, "grant", name[:8])
    await until(member.vouched)

    await new_engine(2)
    files = idle.slot_files()
    report = await idle.step(3)
    assert (report.method, report.checked, report.files_reason, idle.slot_files()) == ("delta", False, "", files)
    await until(lambda: not record(member, head).checks)  # what it was told is not its own word

    await vouch(head, "withdraw", name)
    await until(lambda: not member.vouched()[0].passed)
    assert (await idle.step(4)).checked
    await vouch(head, "grant", name)
    await until(lambda: member.vouched()[0].passed)

    await new_engine(4)
    with monkeypatch.context() as patch:
        patch.setattr(worker, "stale_modules", lambda *_: {"qkv"})
        assert (await idle.step(5)).checked, "no witness has seen a repacked tensor change"
    await until(lambda: member.vouched()[0].failed)
    await new_engine(5)
    assert (await idle.step(6)).checked


async def test_a_vouch_needs_all_ranks_and_an_equal_key_and_yields_to_an_own_failure():
    async def ask():
        if answer is None:
            raise NotRunningError("restarting")
        return Vouches(vouched=answer, revocations=revocations)

    def engine(*findings):
        made = SharedCheck()
        made.ask = ask
        made.note([Reply(findings=(each,) if each else ()) for each in findings])
        return made

    answer = [engine(Findings("0", {"a": True, "b": True}), Findings("1", {"a": True, "b": False})).result]
    none, delta = {"a": False, "b": False}, [Reply(check=True, kinds=("a",))]
    first, second = Findings("0", none), Findings("1", none)
    new, revocations = engine(first, second), 1
    assert await new.covers(delta)
    assert not await new.covers([Reply(check=True, kinds=("a", "b"))])
    for others in ([Findings("1", none, failed=True)], [Findings("2", none)], [second, None], [second, Findings("")]):
        assert not await engine(first, *others).covers(delta)
    for answer in (None, []):  # noqa: B007
        assert await new.covers(delta)
        assert not await engine(first, second).covers(delta)
    revocations = 2
    assert not await new.covers(delta), "its issuer may be the one that was revoked"


def test_the_identity_has_the_settings_and_nothing_of_the_host():
    def of(**settings):
        return identity("engine", [{"nested": settings}])

    assert of() == of(VLLM_CPU_OMP_THREADS_BIND="0-7", VLLM_NCCL_SO_PATH="/a", SGLANG_HOST_IP="b", SGLANG_RUN_ID="c")
    others = of(SGLANG_FAST_PATH="1"), of(SGLANG_HOST_STAGING="1"), of(kv_lora_rank=1), of(kv_lora_rank=2)
    assert len({of(), *others}) == 5
