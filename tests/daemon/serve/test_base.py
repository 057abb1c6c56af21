"""`serve --base REPO` with a Hub that is silent, or that stalls in a download."""

import asyncio
import sys

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from daemon.serve.hosts import publish
from local_fleet import clean_environment
from support.daemons.serving import Serve
from support.engines import stand_in_engine
from support.timing import MS

from patchswarm.daemon.serve.base import Repository
from patchswarm.daemon.serve.processes import Processes

pytestmark = pytest.mark.slow

pytest.importorskip("huggingface_hub")
COMMIT, PIECE = "a" * 40, 12 << 20


class Hub:
    """Has one file of four pieces. It sends `pieces` of them, with pauses, or never answers if that is None."""

    pieces = None

    def __init__(self):
        self.asked = []

    async def answer(self, request):
        self.asked.append(request.path)
        if self.pieces is None:
            await asyncio.Event().wait()
        if "/tree/" in request.path:
            return web.json_response([{"type": "file", "path": "weights", "size": 4 * PIECE, "oid": "b" * 40}])
        if request.path.startswith("/api/"):
            return web.json_response({"id": "lab/model", "sha": COMMIT, "siblings": [{"rfilename": "weights"}]})
        response = web.StreamResponse(headers={"X-Repo-Commit": COMMIT, "ETag": "b" * 40})
        response.content_length = 4 * PIECE
        await response.prepare(request)
        if request.method == "GET":
            for _ in range(self.pieces):
                await response.write(bytes(PIECE))
                await asyncio.sleep(100 * MS)
            if self.pieces < 4:
                await asyncio.Event().wait()
        return response


@pytest.fixture
async def hub(root, monkeypatch):
    made = Hub()
    async with RawTestServer(made.answer) as server:
        made.variables = {"HF_ENDPOINT": str(server.make_url("")), "HF_HUB_CACHE": str(root / "hub")}
        made.variables |= {"HF_HOME": str(root / "hf"), "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_TELEMETRY": "1"}
        for name, value in made.variables.items():
            monkeypatch.setenv(name, value)
        yield made


async def test_a_download_is_given_up_only_when_it_stalls_and_the_cache_then_stands_in(hub, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.serve.keeper.adopt_orphans", lambda: None)
    repository, processes = Repository("lab/model", "", sys.executable, stall_s=3000 * MS), Processes()
    assert await repository.download(processes) is None
    hub.pieces = 1
    assert await repository.download(processes) is None
    hub.pieces = 4
    folder = await Repository("lab/model", "", sys.executable).download(processes)
    assert (folder / "weights").stat().st_size == 4 * PIECE
    hub.pieces = None
    assert await repository.download(processes) == folder


async def test_a_silent_hub_sends_a_new_host_to_its_peers_and_is_not_asked_by_one_with_a_version(head, root, hub):
    await publish(head, root, 1)
    token = head.invite()
    engines = stand_in_engine.install(root / "env", forked=True)
    arguments = ["--stream", "qwen", "--engine-env", engines, "--home", root / "host"]
    arguments += ["--engine", "vllm", "--join", token, "--site", "b", "--listen", "", "--base", "lab/model"]
    for is_new in (True, False):
        hub.asked.clear()
        async with Serve(root, arguments, clean_environment() | hub.variables) as serve:
            await serve.serving(1)
            serve.process.terminate()
            assert await serve.ended() == 0
        assert (bool(hub.asked), "the whole model comes from peers" in serve.log) == (is_new, is_new)
        assert ": current" not in serve.log
