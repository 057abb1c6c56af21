"""The async client against the real API."""

import asyncio
import errno
import inspect
from pathlib import Path

import pytest
from support.daemons.local_service import RESULT, STREAM
from support.streams import read_tree
from support.timing import until

from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.client.client import Client
from patchswarm.daemon.errors import BadInputError, Exit
from patchswarm.daemon.ipc.errors import (
    BadSourceError,
    InvalidRequestError,
    LeaseGoneError,
    LocalError,
    NotRunningError,
    UnauthorizedError,
    UnknownStreamError,
    VersionNotReadyError,
)
from patchswarm.daemon.ipc.schemas import PublishProgress
from patchswarm.daemon.node.telemetry.timeline import TimelineEvent


@pytest.fixture
async def client(api):
    async with AsyncClient(api.api.socket) as client:
        yield client


async def test_it_tells_what_the_node_tells(api, client):
    api.commit(1)
    api.commit(2)
    api.service.told.note(STREAM, 1, 2, "ab" * 16, TimelineEvent.COMMITTED)
    assert [status.stream for status in await client.streams()] == [STREAM]
    assert (await client.status(STREAM)).current.version == 2
    assert (await client.version(STREAM)).label == "step 2"
    assert [version.version for version in await client.versions(STREAM)] == [2, 1]
    assert [(life.version, list(life.moments)) for life in await client.lives(STREAM)] == [(2, ["committed"])]
    assert (await client.peers())[0].site == "eu/b"
    assert (await client.ready()).ready
    api.service.reasons = ["far behind"]
    assert (await client.ready()).reasons == ["far behind"]


async def test_problems_come_back_as_the_errors_that_the_service_raised(api, client):
    with pytest.raises(UnknownStreamError, match=r"follow.*'llama'"):
        await client.status("llama")
    with pytest.raises(UnknownStreamError, match=r"'what/ever\?#%2F'"):
        await client.status("what/ever?#%2F")
    with pytest.raises(VersionNotReadyError):
        await client.version(STREAM)


async def test_waiting_ends_with_the_version_or_in_vain(api, client):
    waiting = asyncio.ensure_future(client.wait(STREAM, at_least=2))
    await until(lambda: api.service.waiters == 1)
    api.commit(2)
    assert (await waiting).version == 2
    assert await client.wait(STREAM, at_least=3, timeout_s=0.01) is None


async def test_a_cancelled_wait_ends_at_the_daemon_too(api, client):
    waiting = asyncio.ensure_future(client.wait(STREAM, at_least=2))
    await until(lambda: api.service.waiters == 1)
    waiting.cancel()
    await until(lambda: api.service.waiters == 0)


async def test_following_gives_each_newer_version(api, client):
    following = client.follow(STREAM)
    api.commit(1)
    assert (await anext(following)).version == 1
    api.commit(5)
    assert (await anext(following)).version == 5
    await following.aclose()


async def test_a_lease_is_renewed_and_let_go_of(api, client):
    api.commit(1)
    async with client.lease(STREAM, ttl_s=0.03) as lease:
        assert (lease.path / "config.json").is_file()
        assert (lease.version, lease.proven) == (1, True)
        await until(lambda: len(api.service.renewals) >= 3)
        lease.check()
    assert api.service.leases[lease.info.lease].gone


async def test_a_lost_lease_is_an_error_for_whoever_relied_on_it(api, client):
    api.commit(1)
    with pytest.raises(LeaseGoneError):
        async with client.lease(STREAM) as lease:
            api.service.leases[lease.info.lease].gone = True


async def test_the_readers_own_error_comes_out_as_it_is(api, client):
    async def read():
        async with client.lease(STREAM) as lease:
            api.service.leases[lease.info.lease].gone = True
            raise ZeroDivisionError

    api.commit(1)
    with pytest.raises(ZeroDivisionError):
        await read()


async def test_publish_tells_progress_and_gives_the_result(api, client):

    async def publishing(request, progress):
        progress(PublishProgress(stage="read", done_bytes=1, total_bytes=2))
        if request.label == "bad":
            raise BadSourceError(f"{request.directory}: no such directory")
        return RESULT

    api.service.publishing = publishing
    told = []
    assert await client.publish("/m", stream=STREAM, progress=told.append) == RESULT
    assert [progress.stage for progress in told] == ["read"]
    with pytest.raises(BadSourceError, match="/m: no such directory"):
        await client.publish("/m", stream=STREAM, label="bad")


async def test_nobody_on_the_socket_is_one_clear_error(tmp_path):
    async with AsyncClient(tmp_path / "none.sock") as client:
        with pytest.raises(NotRunningError, match=r"none\.sock: no daemon") as raised:
            await client.streams()
    assert raised.value.exit is Exit.NOT_RUNNING


async def test_over_tcp_the_token_opens_the_door(api):
    host, port = api.api.tcp
    async with AsyncClient(f"http://{host}:{port}", token="a-token-for-tests-only") as client:
        assert (await client.ready()).ready
    async with AsyncClient(f"http://{host}:{port}", token="wrong") as client:
        with pytest.raises(UnauthorizedError):
            await client.ready()
    with pytest.raises(BadInputError):
        AsyncClient("https://localhost:1")


async def test_a_version_is_found_by_its_label(api, client):
    api.commit(1, label="first")
    assert (await client.find(STREAM, "first")).version == 1
    assert await client.find(STREAM, "second") is None
    waiting = asyncio.create_task(client.find(STREAM, "second", 60))
    await until(lambda: api.service.waiters == 1)
    api.commit(2, label="second")
    assert (await waiting).version == 2


def test_it_has_every_method_and_argument_of_the_blocking_client():
    def members(client):
        found = {name: getattr(client, name) for name in dir(client) if name[0] != "_" or name == "__init__"}
        return {name: inspect.signature(each).parameters if callable(each) else each for name, each in found.items()}

    assert members(AsyncClient("api.sock")) == members(Client("api.sock"))


async def test_outside_its_context_it_says_how_to_use_it(api, client):
    with pytest.raises(BadInputError, match="async with"):
        await AsyncClient(api.api.socket).streams()
    with pytest.raises(BadInputError, match="async with"):
        _ = client.lease(STREAM).path


async def test_tensors_are_those_of_the_blocking_client(api, client):
    api.commit(1)
    blocking = Client(api.api.socket)
    assert await client.tensor_list(STREAM) == blocking.tensor_list(STREAM)
    async with client.tensors(STREAM) as tensors:
        with blocking.tensors(STREAM) as expected:
            assert tensors["model.fp8"].tobytes() == expected.get("model.fp8").tobytes()
        assert tensors.get("no such tensor") is None


async def test_a_slot_that_this_process_cannot_open_is_named(api, client):
    api.commit(1)
    async with client.tensors(STREAM) as tensors:
        (Path(tensors.version.path) / "model-2.safetensors").unlink()
        with pytest.raises(LocalError, match=r"model-2\.safetensors.*slot_dir") as raised:
            tensors["model.fp8"]
    assert isinstance(raised.value, OSError)
    assert raised.value.errno == errno.ENOENT


async def test_a_pull_copies_the_version_and_reports_on_the_loop(api, client, tmp_path):
    api.commit(1)
    seen = []
    version = await client.pull(
        STREAM, tmp_path / "out", 1, 30, progress=lambda *sizes: seen.append((*sizes, asyncio.get_running_loop()))
    )
    assert read_tree(tmp_path / "out") == read_tree(Path(version.path))
    assert seen[-1] == (version.size_bytes, version.size_bytes, asyncio.get_running_loop())
    with pytest.raises(BadInputError, match="empty"):
        await client.pull(STREAM, tmp_path / "out", 2, 3600)
    with pytest.raises(VersionNotReadyError, match="version 2"):
        await client.pull(STREAM, tmp_path / "later", 2, 0.01)


async def test_a_cancelled_pull_leaves_nothing(api, client, tmp_path):
    api.commit(1)
    (tmp_path / "out").mkdir()
    pulling = asyncio.ensure_future(client.pull(STREAM, tmp_path / "out", progress=lambda *_: pulling.cancel()))
    with pytest.raises(asyncio.CancelledError):
        await pulling
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.extended
async def test_it_lists_the_streams_of_the_cluster_and_frees_only_unfollowed_ones(head):
    async with AsyncClient(head.config.local.socket) as client:
        await head.publish_step(0)
        assert [(each.stream, each.followed) for each in (await client.cluster_streams()).streams] == [(STREAM, True)]
        with pytest.raises(InvalidRequestError, match=STREAM):
            await client.free_stream(STREAM)
