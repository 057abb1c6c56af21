"""`serve` and `train` wait for what may still come, and give up on what cannot."""

import asyncio
import contextlib
import fcntl
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from daemon.nodes import make_head
from support.streams import model, write_tree
from support.timing import PATIENCE_S, takes

from patchswarm import AsyncClient
from patchswarm.daemon.cli.cluster import joining
from patchswarm.daemon.errors import HomeError, RefusedError, UnreachableError
from patchswarm.daemon.ipc.errors import ConnectionLostError, NotRunningError, UnavailableError
from patchswarm.daemon.serve import daemon, main, patience, train, weights
from patchswarm.daemon.serve.base import Repository
from patchswarm.daemon.serve.nodes import member
from patchswarm.daemon.serve.nodes.leader import Leader
from patchswarm.daemon.serve.other_nodes import OtherNodes
from patchswarm.daemon.serve.patience import GaveUpError


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Five minutes pass whenever a limit is looked at."""
    clock = SimpleNamespace(monotonic=iter(range(0, 10**9, 300)).__next__, time=patience.time.time)
    for module in patience, train:
        monkeypatch.setattr(module, "time", clock)
    for module, name in (weights, "_POLL_S"), (weights, "_HEAR_S"), (train, "_POLL_S"), (train, "_ASK_EVERY_S"):
        monkeypatch.setattr(module, name, 0)
    monkeypatch.setattr(daemon, "doubled", lambda *_: 0)
    return clock


async def lease(socket, tell=lambda *_: None, others=None):
    async with asyncio.timeout(PATIENCE_S), AsyncClient(socket) as client, contextlib.AsyncExitStack() as holds:
        return await weights.lease_current(client, "qwen", holds, tell, None, others or OtherNodes())


async def test_serve_gives_up_on_a_socket_without_a_daemon(root):
    with pytest.raises(GaveUpError, match=r"misspelled\.sock"):
        await lease(root / "misspelled.sock")


async def test_serve_waits_for_a_first_version_until_the_host_is_no_member(head, monkeypatch, clock):
    def tell(text, _):
        told.append(text)
        if len(told) == 20:
            monkeypatch.setattr(head.driver.swarm.gossip.members, "is_revoked", lambda _: True)

    told = []
    with pytest.raises(RefusedError, match="revoked"):
        await lease(head.config.local.socket, tell)
    assert told == ["waiting for the first version of stream qwen"] * 20
    monkeypatch.setattr(head.driver.swarm.gossip.members, "is_revoked", lambda _: False)
    clock.time = lambda: head.driver.renewal.ends_at + 1
    with pytest.raises(HomeError, match="expired"):
        await lease(head.config.local.socket)


@pytest.mark.extended
async def test_serve_gives_up_on_a_rank_that_never_joins(head, root, monkeypatch):
    monkeypatch.setattr(weights, "NODE_LIMIT_S", 900)
    await head.publish("qwen", write_tree(root / "v1", model(1)))
    leader = Leader(Mock(count=2), {}, Mock(), Mock(), Mock(), 0, Mock())
    with pytest.raises(GaveUpError, match="node 1 has not joined"):
        await lease(head.config.local.socket, others=leader)


@pytest.mark.parametrize(("code", "error", "starts"), [(1, UnreachableError, 5), (None, GaveUpError, 1)])
async def test_a_daemon_that_crashes_or_hangs_at_its_start_is_given_up(root, code, error, starts):
    processes = Mock(run=Mock(return_value=contextlib.nullcontext(Mock(wait_for=AsyncMock(return_value=code)))))
    async with asyncio.timeout(PATIENCE_S), AsyncClient(root / "socket") as client:
        with pytest.raises(error):
            await daemon.DaemonSupervisor(processes, client, make_head(root / "h").home, "s", None, as_json=False).run()
    assert processes.run.call_count == starts


async def test_a_daemon_that_has_answered_is_restarted_for_as_long_as_it_takes(root):
    process = Mock(wait_for=AsyncMock(side_effect=[*[None, 1] * 50, HomeError.exit]))
    processes = Mock(run=Mock(return_value=contextlib.nullcontext(process)))
    client = Mock(streams=AsyncMock(side_effect=[[], *[NotRunningError("down")] * 49]))
    with pytest.raises(HomeError):
        await daemon.DaemonSupervisor(processes, client, make_head(root / "h").home, "s", None, as_json=False).run()
    assert processes.run.call_count == 51


async def test_the_wait_for_the_daemon_begins_after_the_download_of_the_base(root, monkeypatch):
    async def download(*_, **__):
        await asyncio.sleep(0)
        events.append("downloaded")

    events, engine = [], Mock(run=AsyncMock(side_effect=lambda _: events.append("engine")))
    updater = Mock(__class__=main.SupervisedUpdater)
    gateway = Mock(updater=updater, address=("127.0.0.1", 1), stop=AsyncMock())
    monkeypatch.setattr(Repository, "download", download)
    monkeypatch.setattr(daemon.DaemonSupervisor, "_run_once", lambda _: asyncio.Event().wait())
    monkeypatch.setattr(main, "EngineSupervisor", Mock(return_value=engine))
    monkeypatch.setattr(main, "serve_gateway", Mock(return_value=contextlib.nullcontext(gateway)))
    settings = Mock(home=make_head(root / "h").home, base=Repository("a/b", "", ""))
    settings.engine = main.SupervisorSettings(
        command=Mock(), stream="s", port=0, max_starts=1, start_timeout_s=1, hung_s=1
    )
    settings.gateway.format = ""
    async with (
        asyncio.timeout(PATIENCE_S),
        AsyncClient(root / "socket") as client,
        contextlib.AsyncExitStack() as stack,
    ):
        host = main._Host(settings, client, stack, asyncio.Event(), processes=Mock())
        await main._lead(host, Mock(grace_s=0), 1, root, None)
    assert events == ["downloaded", "engine"]


async def test_a_member_waits_a_day_for_its_leader(monkeypatch, clock):
    monkeypatch.setattr(member, "REPORT_S", 0)
    command = Mock(placement=Mock(leader="127.0.0.1", rank=1), fixed=())
    node = member.MemberNode(command, {}, Mock(client=True), Mock(), Mock(), 1, Mock(), Mock(), "")
    node._ask = AsyncMock(return_value=member.Refusal("it does not answer"))
    with pytest.raises(GaveUpError, match=r"node 0 .* it does not answer"):
        await node.keep_contact(2)
    assert clock.monotonic() > 86400


def test_train_gives_up_on_a_lock_that_a_frozen_task_holds(root, clock):
    clock.sleep = lambda _: None
    with (root / "train.lock").open("a") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(GaveUpError, match=r"train\.lock"), train.seat_in(root, "train-a", "job", bool):
            pass


def test_only_a_requeued_job_waits_long_to_join(root, monkeypatch):
    assert joining.head_limit_s(train.Home.at(root)) == 60
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert joining.head_limit_s(train.Home.at(root)) == 1800


async def test_train_waits_out_an_outage_but_not_for_ever(root, monkeypatch):
    with train.seat_in(root, "train-a", "job", bool) as seat:
        entered = train.Training(seat, "s", ["true"], 0)._until_entered
        with pytest.raises(HomeError, match="deleted"):
            await entered()
        make_head(seat.home.root)
        with pytest.raises(GaveUpError):
            await entered()
        monkeypatch.setattr(train, "Channel", Mock(side_effect=2 * [*[UnavailableError("no head")] * 4, Mock()]))
        await entered()
        monkeypatch.setenv("PATCHSWARM_RETRY_S", "600")
        with pytest.raises(UnavailableError):
            await entered()


@pytest.mark.virtual_clock
@pytest.mark.parametrize(("own_stall_s", "later", "ends_s"), [(0, [], 63), (600, [[]], 665), (0, ["error"] * 100, 163)])
async def test_a_frozen_daemon_is_replaced_but_not_for_an_error_or_a_stall_of_serve(own_stall_s, later, ends_s):
    async def streams():
        if (answer := next(answers, None)) is None:
            await asyncio.sleep(30)
        elif answer == "stall":
            await asyncio.sleep(own_stall_s)
        elif answer == "error":
            raise UnavailableError("a stream is not open yet")
        else:
            return answer
        raise ConnectionLostError("the daemon did not answer")

    answers = iter([[], *["stall"] * bool(own_stall_s), *later])
    processes = Mock(run=Mock(return_value=contextlib.nullcontext(Mock(wait_for=asyncio.sleep))))
    supervisor = daemon.DaemonSupervisor(processes, Mock(streams=streams), Mock(), "qwen", None, as_json=False)
    with takes(ends_s):
        assert await supervisor._run_once() is None
