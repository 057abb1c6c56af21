"""`Publisher.for_training` waits out outages as the hooks do, and its barrier waits an hour for most hosts."""

import asyncio
import pickle
from unittest import mock

import numpy as np
import pytest
from daemon.nodes import free_port
from daemon.single import head_of
from daemon.trainer.scripted import Clock, scripted_client
from support.daemons.trainer_head import tensors_of
from support.timing import until

from patchswarm import BarrierTimeoutError, Client, NotRunningError, Publisher
from patchswarm.daemon.integrations.settings import publisher_for
from patchswarm.daemon.trainer.outage import RETRY_S, Patience


@pytest.fixture(autouse=True)
def no_limit_in_the_environment(monkeypatch):
    monkeypatch.delenv(RETRY_S, raising=False)


def barrier_of(publisher, **options):
    """Return the hosts and the timeout that `wait_fleet` asks for."""
    with mock.patch.object(Patience, "wait_fleet", side_effect=BarrierTimeoutError("late")) as wait:
        with pytest.raises(BarrierTimeoutError):
            publisher.wait_fleet(1, **options)
        return wait.call_args.args[2], wait.call_args.args[4]


@pytest.mark.parametrize(
    ("options", "training", "plain"),
    [
        ({}, ("most", 3600), ("all", 60)),
        ({"hosts": "all"}, ("all", 3600), ("all", 60)),
        ({"timeout_s": 60.0}, ("most", 60), ("all", 60)),
        ({"timeout_s": None}, ("most", None), ("all", None)),
        ({"hosts": 2, "timeout_s": 0}, (2, 0), (2, 0)),
    ],
)
def test_only_its_own_barrier_has_other_defaults_and_arguments_win(tmp_path, options, training, plain):
    client = Client(tmp_path / "none")
    made = Publisher.for_training("s", client=client)
    assert barrier_of(made, **options) == barrier_of(pickle.loads(pickle.dumps(made)), **options) == training
    assert barrier_of(Publisher("s", client=client), **options) == plain
    assert barrier_of(publisher_for(Publisher("s", client=client)), **options) == plain


def test_a_subclass_gets_its_own_arguments(tmp_path):
    class Sweep(Publisher):
        def __init__(self, name, number, **options):
            super().__init__(f"{name}-{number}", **options)

    made = Sweep.for_training("sweep", 3, client=Client(tmp_path / "none"))
    assert (type(made), made.stream, barrier_of(made)) == (Sweep, "sweep-3", ("most", 3600))


@pytest.mark.parametrize(
    ("retry_s", "variable", "waited_s"), [(None, "", 1800), (None, "2m", 120), (None, "0", 0), (5, "2m", 5), (0, "", 0)]
)
def test_the_argument_comes_before_the_variable_and_that_before_half_an_hour(monkeypatch, retry_s, variable, waited_s):
    monkeypatch.setenv(RETRY_S, variable)
    clock, client = Clock(monkeypatch), scripted_client()
    publisher = Publisher.for_training("s", client=client, retry_s=retry_s)
    client.node.side_effect = client.fleet.side_effect = NotRunningError("down")
    with pytest.raises(NotRunningError):
        publisher.fleet()
    assert clock.now_s == waited_s


@pytest.mark.parametrize(("retry_s", "waited_s"), [(None, 0), (5, 5)])
def test_a_wrong_home_is_named_at_once_and_awaited_only_with_an_explicit_limit(
    tmp_path, monkeypatch, caplog, retry_s, waited_s
):
    clock, socket = Clock(monkeypatch), tmp_path / "patchswarm.sock"
    with pytest.raises(NotRunningError, match=str(socket)):
        Publisher.for_training("s", client=Client(socket), retry_s=retry_s).publish({"w": np.arange(9)})
    assert (clock.now_s, str(socket) in caplog.text) == (waited_s, bool(waited_s))


def weights(step):
    values = np.random.default_rng(0).integers(0, 256, (400, 500), np.uint8)
    values[::7, ::50] += step
    return values


def add(head, name, **options):
    return head.add(name, site=head.config.node.site, listen=f"127.0.0.1:{free_port()}", **options)


async def check(host, formats, version):
    for stream in ("s", "s.other") if formats else ("s",):
        slot = await host.committed(stream, version)
        assert (slot.version, tensors_of(slot.path)["w"][2]) == (version, weights(version).tobytes())


@pytest.mark.extended
@pytest.mark.parametrize("formats", [None, "own,other"])
async def test_a_trainer_that_starts_while_its_head_restarts_waits_for_it(root, caplog, formats):
    def train(socket):
        publisher = Publisher.for_training("s", client=Client(socket), formats=formats)
        versions = [publisher.publish({"w": weights(step)}) for step in (1, 2)]
        return versions, publisher.wait_fleet(until="committed").version

    async with head_of(root, min_interval_s=0.0) as head:
        await head.stop()
        training = asyncio.ensure_future(asyncio.to_thread(train, head.socket))
        await until(lambda: "waiting up to 1800 s for the daemon" in caplog.text)
        host = await add(await head.enter(head.again()), "host")
        assert await training == ([1, 2], 2)
        await check(host, formats, 2)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("rank_server", "patient_peers")
@pytest.mark.parametrize("formats", [None, "own,other"])
async def test_ranks_with_a_publish_token_wait_for_their_head(root, formats):
    pytest.importorskip("torch")
    from support.ranks import training_loop
    from workloads.rank_pool import RankPool

    async with head_of(root, min_interval_s=0.0) as head:
        host, log = await add(head, "host"), root / "ranks.log"
        sockets = [(await add(head, name, publishes="s")).socket for name in "ab"]
        with RankPool([root / "unused"] * 2) as ranks:
            await asyncio.to_thread(ranks.run, training_loop.start, sockets, formats, log)
            assert await asyncio.to_thread(ranks.run, training_loop.step, weights(1)) == [(1, 1)] * 2
            await check(host, formats, 1)
            await head.stop()
            step = asyncio.ensure_future(asyncio.to_thread(ranks.run, training_loop.step, weights(2)))
            await until(lambda: "waiting up to 1800 s for the daemon" in log.read_text())
            await head.enter(head.again())
            assert await step == [(2, 2)] * 2
            await check(host, formats, 2)
