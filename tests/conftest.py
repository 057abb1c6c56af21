"""What every test shares: hypothesis judges results, never the speed of a shared machine; whole daemons in one loop."""

import asyncio
import contextlib
import gc
import math
import os
import shutil
import signal
import subprocess
import sys
import zlib
from multiprocessing import forkserver

import numpy as np
import pytest
from daemon.single import head_of, member_of, short_path
from hypothesis import HealthCheck, settings
from support.logs import logging_restored
from support.running import forking, jitter, no_sync, tiers, virtual_clock
from support.running.patient_peers import apply as allow_late_chunks
from support.timing import MS

from patchswarm.storage.catalog.database import Catalog

LONG_FIRST = (
    "simulation/test_daemon",
    "scripts/test_bench_runs.py",
    "daemon/node/sharded/",
    "daemon/serve/",
    "chaos/",
    "simulation/",
    "storage/slots/test_crash_points.py",
    "daemon/end_to_end/",
    "compat/",
    "docs/",
    "scripts/",
    "property/",
)
SHORT_LAST = "protocol/"

settings.register_profile("patchswarm", deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
settings.register_profile("quick", settings.get_profile("patchswarm"), max_examples=25)
settings.load_profile("patchswarm")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # So a shell starts what it runs in the background, and all that the tests start would be deaf to Ctrl-C, too.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser):
    parser.addoption("--real-start", action="store_true", help="start every command and daemon without the fork server")
    parser.addoption("--jitter", metavar="SEED", help="delay threads and event loops at random, to expose races")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    config.pluginmanager.register(tiers)
    config.pluginmanager.register(virtual_clock)
    if config.option.timeout is None and "PYTEST_TIMEOUT" not in os.environ:
        config.option.timeout = float(config.getini("timeout")) * 1000 * MS


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Fork the commands and daemons that a test and its fixtures start, and skip their waits for the disk."""
    with pytest.MonkeyPatch.context() as patch, logging_restored():
        # Beside busy workers, a snapshot at the lowest priority would take minutes.
        patch.setattr("patchswarm.storage.patch.encoder._LOWEST", os.nice(0))
        if not (item.config.getoption("--real-start") or item.get_closest_marker("real_start")):
            patch.setattr(subprocess, "Popen", forking.Popen)
        if marker := item.get_closest_marker("preload"):
            patch.setattr(forking.Popen, "preload", marker.args)
        if not item.get_closest_marker("real_sync"):
            no_sync.apply(patch.setattr)
        if (seed := item.config.getoption("--jitter")) and not item.get_closest_marker("virtual_clock"):
            patch.setattr(forking.Popen, "jitter", f"{seed} {item.nodeid}")
            jitter.apply(forking.Popen.jitter, patch.setattr)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """Empty `tmp_path` before its files reach the disk, unless a test has failed. No later test gets its name."""
    folder = getattr(item, "funcargs", {}).get("tmp_path")
    yield
    if folder and not item.session.testsfailed:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(exist_ok=True)


@pytest.fixture(autouse=True, scope="session")
def _close_late_connections():
    """The standard loop leaks a connection that it accepts just as its server closes. Our programs run on uvloop."""
    accept = asyncio.SelectorEventLoop._accept_connection2

    async def unless_closed(loop, factory, connection, extra, tls=None, server=None, *more, **options):
        if server is not None and not server.sockets:
            return connection.close()
        return await accept(loop, factory, connection, extra, tls, server, *more, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.SelectorEventLoop, "_accept_connection2", unless_closed)
        yield


@pytest.fixture(autouse=True, scope="session")
def _own_trainers(tmp_path_factory):
    """A client without a home must not find the `train` of another worker, or of the user."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("patchswarm.daemon.client.train_notes._PLACES", (tmp_path_factory.mktemp("trainers"),))
        yield


@pytest.fixture(autouse=True)
def _whole_slices():
    """Let a worker calibrate within its load, as it does on an idle machine. Tests of slices set their own length."""
    with pytest.MonkeyPatch.context() as patch:
        if worker := sys.modules.get("patchswarm.daemon.engines.worker"):  # importing it would import torch
            patch.setattr(worker, "SLICE_S", math.inf)
        yield


def pytest_unconfigure():
    forking.close_servers()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from walking torch, transformers and the collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Stretch the tests' own time limits, and order the files."""
    for item in items:
        if marker := item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(marker.args[0] * 1000 * MS, **marker.kwargs), append=False)
    if hasattr(config, "workerinput"):
        items.sort(key=_place)


def _place(item):
    """Have workers end together on short files, and mix folders that mostly wait with folders that compute."""
    file = item.nodeid.partition("::")[0].removeprefix("tests/")
    return [not file.startswith(start) for start in LONG_FIRST], file.startswith(SHORT_LAST), zlib.crc32(file.encode())


@pytest.fixture(scope="session")
def rank_server(pytestconfig):
    """Start the server from which every RankPool of this process forks. It ignores `sys.path` while it preloads."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(pytestconfig.rootpath / "tests"), os.pathsep)
        forkserver.set_forkserver_preload(["support.ranks.warm_ranks"])
        forkserver.ensure_running()


@pytest.fixture
def patient_peers(monkeypatch):
    """Keep a stall of the machine from causing a strike or a second fetch, here and in the daemons that are forked."""
    allow_late_chunks(monkeypatch.setattr)
    monkeypatch.setattr(forking.Popen, "patient_peers", True)


@pytest.fixture
def silent_damage(monkeypatch):
    """Hide writes from the slots' file audit, as a flipped bit in memory is hidden."""
    monkeypatch.setattr("patchswarm.storage.slots.disk.directories.Directories.audit", lambda *_: False)


@pytest.fixture
def random():
    return np.random.default_rng(7)


@pytest.fixture
def catalog(tmp_path):
    with contextlib.closing(Catalog(tmp_path / "home" / "catalog.sqlite")) as opened:
        yield opened


@pytest.fixture
def root():
    """A short folder: a socket's path has at most 107 bytes."""
    with short_path() as path:
        yield path


@pytest.fixture(autouse=True)
def chosen_storage():
    """The storage settings in which `head` and its members differ from the defaults. See `each_step`."""
    return {}


@pytest.fixture
async def head(root, chosen_storage):
    """A running head."""
    async with head_of(root, **chosen_storage) as running:
        yield running


@pytest.fixture
async def member(head, root):
    """A running member of the head's cluster."""
    async with member_of(head, root) as running:
        yield running
