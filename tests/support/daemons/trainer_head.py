"""A head's daemon as its trainer sees it, and a reader of what it was given that shares no code with the project."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest
import uvloop
from support.daemons.local_service import STREAM

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.ipc.schemas import PublishResult
from patchswarm.storage.checkpoint.reader import scan


class TrainerHead:
    """A local API whose publishes are copied, laid out and become the current version.

    `failure` is what the next publish raises, once.
    """

    def __init__(self, api):
        self.api = api
        self.socket = api.api.socket
        self.client = Client(self.socket)
        self.failure = None
        self.requests = []
        api.service.publishing = self._publish

    async def _publish(self, request, _progress):
        self.requests.append(request)
        if self.failure is not None:
            failure, self.failure = self.failure, None
            raise failure
        service = self.api.service
        version = (service.current or 0) + 1
        path = service.root / STREAM / f"v{version}"
        with scan(Path(request.directory)) as source:  # refuses what the daemon refuses
            await asyncio.to_thread(shutil.copytree, request.directory, path)
            source.check_unchanged()
        info = await service.add(version, path, request.label)
        return PublishResult(
            stream=STREAM,
            epoch=1,
            version=version,
            label=request.label,
            manifest=info.manifest,
            changed_fraction=1.0,
            changed_elements=1,
            full_bytes=info.size_bytes,
            patch_bytes=info.size_bytes,
            ratio=1.0,
            chunks=1,
            seconds={},
            engine_settings=request.engine_settings or "",
        )

    def path(self, version=None):
        """Where the files of a version are, the newest without a number."""
        return self.api.service.known[version or self.api.service.current].path

    def labels(self):
        """Labels of all versions, oldest first."""
        return [self.api.service.known[number].info.label for number in sorted(self.api.service.known)]

    def files(self, version=None):
        """Names of a version's files."""
        path = self.path(version)
        return sorted(each.relative_to(path).as_posix() for each in path.rglob("*") if each.is_file())


def config_of(folder):
    return json.loads((folder / "config.json").read_text())


def left(staging):
    """What is left in the staging folder, its lock aside."""
    return sorted(path.name for path in staging.iterdir() if path.name != ".lock") if staging.exists() else []


def header(path):
    """The JSON header of a safetensors file."""
    data = path.read_bytes()
    return json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])


def tensors_of(folder):
    """dtype, shape and bytes of every tensor in a folder's safetensors files, read by hand."""
    found = {}
    for path in sorted(folder.glob("*.safetensors")):
        data = path.read_bytes()
        start = 8 + int.from_bytes(data[:8], "little")
        for name, entry in header(path).items():
            if name != "__metadata__":
                first, last = entry["data_offsets"]
                assert name not in found, f"{name} is in two files"
                found[name] = (entry["dtype"], tuple(entry["shape"]), data[start + first : start + last])
    return found


@pytest.fixture
def loop_factory():
    """These tests are about what is published; the API itself is tested under both event loops."""
    return uvloop.new_event_loop


@pytest.fixture
def head(api):
    return TrainerHead(api)


@pytest.fixture
def staging(tmp_path):
    return tmp_path / "staging"
