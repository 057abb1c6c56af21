"""Two machines share a home. The other machine is a process with another boot ID and name."""

import asyncio
import contextlib
import fcntl
import subprocess
import sys

import pytest
from click.testing import CliRunner
from daemon.nodes import make_head
from support.timing import MS, PATIENCE_S, until

from patchswarm import AsyncClient
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.errors import Exit, InUseError
from patchswarm.daemon.runtime import home_holder
from patchswarm.daemon.serve import daemon

pytestmark = pytest.mark.preload("patchswarm.daemon")

HOLDER = """
import fcntl, os, sys, types
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.runtime import home_holder
os.uname, home_holder._TOUCH_S = lambda: types.SimpleNamespace(nodename="gpu-17"), 0.02
if sys.argv[2] != "container":
    home_holder._boot = lambda: "another-boot"
if sys.argv[2] == "local locks":
    fcntl.flock = lambda *_: None
with Home.at(sys.argv[1]).lock():
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def home(root):
    return make_head(root / "home").home


@contextlib.contextmanager
def held(home, how):
    line = [sys.executable, "-P", "-c", HOLDER, home.root, how]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield process


@pytest.mark.extended
@pytest.mark.parametrize("locks", ["shared locks", "local locks"])
def test_every_command_names_the_other_machine_and_the_remedy(home, locks):
    with held(home, locks) as other:
        for line in (
            "daemon",
            "serve --stream s --engine vllm",
            "route --stream s",
            "gateway --stream s --engine vllm --engine-url http://127.0.0.1:1 --listen 127.0.0.1:0",
            "leave --force --yes",
            f"revoke {'ab' * 32}",
            "status",
        ):
            result = CliRunner().invoke(main, [*line.split(), "--home", home.root])
            assert result.exit_code == (Exit.NOT_RUNNING if line == "status" else Exit.IN_USE), (line, result.output)
            assert "another machine, gpu-17" in result.stderr
            assert "--home" in result.stderr
        assert home.lock_file.read_text() == f"{other.pid}\n"
    assert home_holder.read(home.root) is None


@pytest.mark.parametrize("how", ["container", "local locks"])
def test_a_home_is_taken_over_after_a_crash(home, how, monkeypatch):
    with held(home, how) as other:
        with pytest.raises(InUseError, match="gpu-17") as caught, home.lock():
            pytest.fail("two hold the home")
        assert isinstance(caught.value, home_holder.ElsewhereError) == (how != "container")
        other.kill()
    monkeypatch.setattr(home_holder, "_DEAD_S", float("inf") if how == "container" else 0.1)
    with home.lock():
        assert home_holder.read(home.root).is_here


@pytest.mark.parametrize("left", ["last-boot gpu-17\n", ""])
async def test_a_home_survives_a_power_cut_even_if_nothing_can_be_deleted_at_first(home, left, monkeypatch):
    (home.root / home_holder.NAME).write_text(left)
    failures, exits, unlink = [OSError("full")] * 3, [], type(home.root).unlink

    def delete(path, **options):
        if failures:
            raise failures.pop()
        unlink(path, **options)

    monkeypatch.setattr(type(home.root), "unlink", delete)
    monkeypatch.setattr(home_holder.os, "_exit", exits.append)
    monkeypatch.setattr(home_holder, "_DEAD_S", 0.0)
    monkeypatch.setattr(home_holder, "_TOUCH_S", 10 * MS)
    with home.lock():
        await until(lambda: exits or getattr(home_holder.read(home.root), "is_here", False))
    assert not exits


def test_a_holder_that_was_taken_for_dead_ends(home):
    with held(home, "local locks") as other:
        (home.root / home_holder.NAME).write_text("third-boot gpu-18\n")
        assert other.wait(PATIENCE_S) == Exit.IN_USE
    assert home_holder.other_machine(home.root) == "gpu-18"


@pytest.mark.extended
async def test_serve_waits_without_a_limit_only_for_a_daemon_on_its_own_machine(home, monkeypatch):
    monkeypatch.setattr(daemon, "_POLL_S", 10 * MS)
    monkeypatch.setattr(daemon, "_HUNG_S", 0.0)
    async with AsyncClient(home.root / "socket") as client:
        supervisor = daemon.DaemonSupervisor(None, client, home, "s", None, as_json=False)
        with held(home, "shared locks"), pytest.raises(InUseError, match="another machine, gpu-17"):
            await supervisor.run()
        with held(home, "container"), pytest.raises(TimeoutError):
            await asyncio.wait_for(supervisor.run(), 300 * MS)
        with home.lock_file.open() as file:  # as an earlier release holds it
            fcntl.flock(file, fcntl.LOCK_EX)
            with pytest.raises(InUseError, match="probably on another machine"):
                await supervisor.run()
