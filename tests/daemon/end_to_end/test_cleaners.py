"""Live state survives the programs that delete old temporary files, and a half-deleted idle home does no harm."""

import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing

import pytest
from daemon.nodes import make_head
from daemon.single import Single
from support.running.ram import use_as_ram
from support.system.cleaner import clean
from support.timing import until

from patchswarm.daemon.cli.weights.train import _is_usable
from patchswarm.daemon.serve import model_folder
from patchswarm.daemon.serve.nodes import link_folder
from patchswarm.daemon.serve.train import seat_in
from patchswarm.storage import cleaners
from patchswarm.storage.ram_folder import RamFolder


def test_systemd_tmpfiles_takes_only_what_no_process_uses(root, monkeypatch):
    use_as_ram(root / "ram", monkeypatch)
    monkeypatch.setattr(link_folder, "SHARED", root)
    daemons, serves = (make_head(root / name).home for name in ("daemon", "serve"))
    with ExitStack() as live:
        live.enter_context(daemons.lock())
        live.enter_context(model_folder.reserve(serves, "s"))
        live.enter_context(link_folder.reserve("s-1", "engine")).put("model", root)
        make_head(live.enter_context(seat_in(root / "homes", "train-a", "job", _is_usable)).home.root)
        with monkeypatch.context() as patch:
            patch.setattr(tempfile, "tempdir", str(root))
            (live.enter_context(cleaners.temporary_folder()) / "file").touch()
        (baseline := RamFolder(daemons.root / "baseline")).path.mkdir()
        with baseline.moving() as switch:
            switch()
        live.callback(baseline.free)
        before = set(root.rglob("*"))
        make_head(root / "idle")
        clean(root)
        assert set(root.rglob("*")) == before
    clean(root)
    assert not list(root.iterdir())


async def test_access_times_are_renewed_without_disturbing_a_slot_or_sqlite(root):
    (slot := root / "home/v1").mkdir(parents=True)
    files = key, weights, _ = root / "home/key", slot / "weights", slot / ".patchswarm-slot"
    for each in (*files, outside := root / "outside"):
        each.write_text("x")
    (root / "home/link").symlink_to(outside)
    if os.statvfs(root).f_flag & os.ST_NOATIME:
        files = (key,)
    with closing(sqlite3.connect(catalog := root / "home/catalog")) as database:
        database.execute("BEGIN EXCLUSIVE")
        for each in (*files, catalog, outside):
            os.utime(each, (1, 1))
        changed_ns = weights.stat().st_ctime_ns
        with cleaners.protected(root / "home"):
            await until(lambda: all(each.stat().st_atime > time.time() - 60 for each in (*files, catalog)))
        assert (key.stat().st_mtime, outside.stat().st_atime, weights.stat().st_ctime_ns) == (1, 1, changed_ns)
        write = f"import sqlite3; sqlite3.connect('{catalog}', timeout=0).execute('BEGIN EXCLUSIVE')"
        other = subprocess.run([sys.executable, "-S", "-c", write], capture_output=True, check=False)  # noqa: ASYNC221
        assert b"locked" in other.stderr


@pytest.mark.parametrize("lost", ["format", "keys/node.key", "config.toml", "catalog.*", "chunks", "slots"])
async def test_the_next_job_gets_a_home_that_works(root, lost):
    old = make_head(root / "train-a-0")
    async with Single(old.home, old.config).running():
        pass
    for path in old.home.root.glob(lost):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    with seat_in(root, "train-a", "job", _is_usable) as seat:
        assert (seat.home == old.home) == (lost in {"chunks", "slots"})
        if not seat.home.is_initialised():
            make_head(seat.home.root)
        async with Single(seat.home).running() as node:
            assert node.node.service.streams() == []
