"""scripts/install: the unit it puts in place, and the daemon under a real service manager."""

import json
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from local_fleet import free_port
from support.checkpoints import files_of, model, write
from support.engines import stand_in_engine
from support.running.programs import later_program
from support.system.systemd import manager_of, missing
from support.timing import wait_until

from patchswarm.daemon.client.client import Client

ROOT = Path(__file__).parents[2]
INSTALL = ROOT / "scripts" / "install"
COMMAND = Path(sys.executable).parent / "patchswarm"
HOME = "var/lib/patchswarm"

# The interpreter may lie where only root looks; a watchdog of a minute would be a test of a minute.
FOR_THE_TEST = """
[Unit]
DefaultDependencies=no
[Service]
User=root
Group=root
WatchdogSec=12s
StandardOutput=null
StandardError=append:/run/patchswarm.log
"""

# Kernels that were compiled for the tests are good here, too; without this a service compiles its own.
COMPILED = f"""
[Service]
UnsetEnvironment=NUMBA_CACHE_DIR
ReadWritePaths={ROOT} -/opt
"""


def install(*arguments, expect=0):
    done = subprocess.run([INSTALL, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == expect, done.stderr
    return done.stdout + done.stderr


@pytest.fixture
def staged(tmp_path):
    """What the system-wide installation puts in place."""
    install("--root", str(tmp_path / "root"), "--command", str(COMMAND))
    return tmp_path / "root"


def unit_in(root):
    return root / "etc/systemd/system/patchswarm.service"


@pytest.mark.extended
@pytest.mark.skipif(not Path("/usr/bin/systemd-analyze").exists(), reason="systemd is not installed")
def test_the_unit_is_valid_and_leaves_little_exposed(staged):
    subprocess.run(["systemd-analyze", "verify", unit_in(staged)], check=True)
    line = ["systemd-analyze", "security", "--offline=true", "--no-pager", unit_in(staged)]
    said = subprocess.run(line, capture_output=True, text=True, check=True).stdout
    exposure = re.search(r"Overall exposure level for patchswarm\.service: ([0-9.]+)", said)
    print(exposure[0])
    assert float(exposure[1]) <= 2.0


@pytest.mark.skipif(not Path("/usr/bin/systemd-analyze").exists(), reason="systemd is not installed")
@pytest.mark.parametrize(("name", "exposure"), [("patchswarm-serve", 6.0), ("patchswarm-route@qwen", 2.0)])
def test_the_units_of_serve_and_route_are_valid(staged, name, exposure):
    unit = unit_in(staged).with_name(f"{name}.service")
    verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=True)
    assert "patchswarm" not in verified.stderr
    line = ["systemd-analyze", "security", "--offline=true", f"--threshold={exposure * 10:.0f}", "--no-pager", unit]
    subprocess.run(line, check=True)


def test_a_second_installation_replaces_the_unit_and_a_removal_leaves_the_state(staged):
    home = staged / HOME
    home.mkdir(parents=True)
    (home / "format").write_text("kept")
    unit_in(staged).write_text("old")
    install("--root", str(staged), "--command", str(COMMAND))
    assert f"ExecStart={COMMAND} daemon" in unit_in(staged).read_text()
    install("--root", str(staged), "--remove")
    assert list(unit_in(staged).parent.iterdir()) == []
    assert (home / "format").read_text() == "kept"
    assert "no unit at" in install("--root", str(staged), "--remove", expect=2)


def test_a_wrong_command_line_is_one_clear_line(tmp_path):
    assert "unknown option --sytem" in install("--sytem", expect=2)
    assert "absolute path" in install("--root", str(tmp_path), "--command", "patchswarm", expect=2)
    assert "no such program" in install("--root", str(tmp_path), "--command", "/nowhere/patchswarm", expect=2)


class Service:
    """The daemon as a unit of a manager."""

    def __init__(self, manager):
        self.manager = manager
        self.client = Client(manager.root / HOME / "patchswarm.sock")

    def control(self, verb, timeout_s=300):
        try:
            self.manager.run("systemctl", verb, "patchswarm", timeout_s=timeout_s)
        except subprocess.CalledProcessError:
            self.fail(f"{verb} failed")

    def run(self, *arguments):
        """A command of the program, as an operator types it on this host."""
        return self.manager.run("env", f"PATCHSWARM_HOME=/{HOME}", str(COMMAND), *map(str, arguments), timeout_s=120)

    def install(self, staged, command):
        """What scripts/install does to a host that runs: another unit in place, and the daemon restarted."""
        install("--root", str(staged), "--command", str(command))
        unit = self.manager.root / "run/systemd/system/patchswarm.service"
        unit.write_text(unit_in(staged).read_text())
        self.manager.run("systemctl", "daemon-reload")
        self.control("try-restart")

    def forget_kernel(self, kernel):
        """Delete one compiled kernel in the manager's overlay; return the unit's cache directory."""
        self.manager.run("find", str(ROOT / "protocol"), "-name", f"*.{kernel}-*.nbc", "-delete")
        return self.manager.root / "var/cache/patchswarm"

    def configure(self, name, text):
        """Add a drop-in."""
        (self.manager.root / "run/systemd/system/patchswarm.service.d" / name).write_text(text)
        self.manager.run("systemctl", "daemon-reload")

    @property
    def pid(self):
        return int(self.manager.show("patchswarm", "MainPID"))

    @property
    def log(self):
        path = self.manager.root / "run/patchswarm.log"
        return path.read_text() if path.exists() else ""  # it was never started

    def restarted(self, before):
        """Wait until another process is ready."""
        try:
            # In the other order, the old process could be the active one and the new one still starting.
            wait_until(
                lambda: self.pid not in (0, before) and self.manager.show("patchswarm", "ActiveState") == "active"
            )
        except TimeoutError:
            self.fail("not restarted")

    def fail(self, what):
        """Fail the test with what the manager says of the service, and what it has said itself."""
        status = self.manager.run("systemctl", "status", "patchswarm", check=False)
        pytest.fail(f"{what}: {status}\n{self.log}")


@pytest.fixture
def manager(staged, tmp_path):
    units = tmp_path / "units"
    (units / "patchswarm.service.d").mkdir(parents=True)
    (units / "patchswarm.service").write_text(unit_in(staged).read_text())
    (units / "patchswarm.service.d" / "test.conf").write_text(FOR_THE_TEST)
    with manager_of(units) as running:
        yield running


@pytest.fixture
def service(manager):
    service = Service(manager)
    service.run("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}")
    return service


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.skipif(bool(missing()), reason=f"a service manager of its own needs {missing()}")
def test_a_manager_starts_watches_reloads_and_stops_the_daemon(service):
    kernels = service.forget_kernel("hash_each")  # one shows that the unit lets the daemon compile; all take long
    service.control("start")
    assert service.client.streams() == []  # it answers as soon as it says that it is ready
    write(service.manager.root / "srv/model", model())
    service.run("publish", "/srv/model", "--stream", "qwen")  # it needs the kernel; the background may get no CPU time
    assert list(kernels.rglob("*.hash_each-*.nbc"))
    assert "was not compiled" not in service.log, "a child has compiled it"
    assert len(re.findall("(?<!still )compiling kernels", service.log)) == 1

    first = service.pid
    service.manager.kill("patchswarm", signal.SIGKILL)
    service.restarted(first)
    assert service.client.status("qwen").stream == "qwen"

    second = service.pid
    service.manager.kill("patchswarm", signal.SIGSTOP)  # lives, and does nothing: what the watchdog is for
    service.restarted(second)
    assert service.client.status("qwen").stream == "qwen"

    config = service.manager.root / HOME / "config.toml"
    config.write_text(
        config.read_text().replace('# upload = ""', 'upload = "2Gbit/s"').replace("# slots = 2", "slots = 3")
    )
    service.control("reload")
    wait_until(lambda: "after a restart" in service.log and '"applied":["limits.upload"]' in service.log)
    assert '"keys":["storage.slots"]' in service.log

    service.control("stop")
    assert service.manager.show("patchswarm", "Result") == "success", "it stopped within TimeoutStopSec"
    service.control("start")
    assert service.client.status("qwen").stream == "qwen"
    assert len(re.findall("(?<!still )compiling kernels", service.log)) == 1, "what was compiled is kept"


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.skipif(bool(missing()), reason=f"a service manager of its own needs {missing()}")
def test_an_upgrade_and_the_way_back_keep_what_is_served(service, staged):
    service.configure("compiled.conf", COMPILED)
    later = Path("/opt/later/patchswarm")  # where the unit may look
    later_program(staged / "opt/later")
    shutil.copytree(staged / "opt/later", service.manager.root / "opt/later")
    service.control("start")
    directory = write(service.manager.root / "srv/model", model())
    service.run("publish", "/srv/model", "--stream", "qwen")
    first = service.client.version("qwen")
    served = service.manager.root / first.path.removeprefix("/")
    assert files_of(served) == files_of(directory)
    inodes = {path.name: path.stat().st_ino for path in served.iterdir()}
    node = service.client.node().node

    for command in (later, COMMAND):
        before = service.pid
        service.install(staged, command)
        assert service.pid not in (0, before)
        runs = service.manager.run("cat", f"/proc/{service.pid}/cmdline")
        assert ("patchswarm.daemon" in runs) is (command == later), "the program that was installed last"
        assert service.client.node().node == node
        assert service.client.version("qwen").path == first.path
        assert {path.name: path.stat().st_ino for path in served.iterdir()} == inodes, "nothing was made anew"


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.skipif(bool(missing()), reason=f"a service manager of its own needs {missing()}")
@pytest.mark.skipif(shutil.which("haproxy") is None, reason="HAProxy is not installed")
def test_a_manager_runs_a_rollout_host_and_its_router(service, staged):
    manager, endpoint = service.manager, f"127.0.0.1:{free_port()}"
    service.configure("compiled.conf", COMPILED)
    service.control("start")
    (write(manager.root / "srv/model", model()) / "config.json").write_text("{}")
    service.run("publish", "/srv/model", "--stream", "qwen")
    stand_in_engine.install(manager.root / "opt/engine")
    (manager.root / "etc/patchswarm").mkdir()
    (manager.root / "etc/patchswarm/route-qwen.env").write_text(f"ARGUMENTS=--listen {endpoint}\n")
    (manager.root / "etc/patchswarm/serve.env").write_text(
        f"PATCHSWARM_JOIN_TOKEN={service.run('invite')}ARGUMENTS=--home /{HOME}/host --site b --listen= --stream qwen "
        f"--gateway-listen 127.0.0.1:{free_port()} --engine vllm --engine-env /opt/engine -- --tensor-parallel-size 8\n"
    )
    # The checkout may be in /tmp, which these units hide.
    visible = f"[Service]\nWatchdogSec=60s\nBindPaths={ROOT}\n"
    for name, extra in (
        ("patchswarm-serve.service", visible),
        ("patchswarm-route@.service", f"{visible}WatchdogSec=0"),
    ):
        unit = manager.root / "run/systemd/system" / name
        unit.write_text(unit_in(staged).with_name(name).read_text() + FOR_THE_TEST + COMPILED + extra)
    units = "patchswarm-serve", "patchswarm-route@qwen"
    manager.run("systemctl", "daemon-reload")
    try:
        manager.run("systemctl", "start", *units, timeout_s=120)
    except subprocess.CalledProcessError:
        service.fail("start failed")

    def generated():
        try:
            with urllib.request.urlopen(f"http://{endpoint}/v1/completions", b'{"max_tokens": 1}') as response:
                return json.load(response)
        except OSError as error:
            getattr(error, "close", lambda: None)()

    try:
        answer = wait_until(generated)
        wait_until(lambda: manager.show(units[0], "StatusText") == "serving version 1")
    except TimeoutError:
        service.fail("nothing is served")
    assert (answer["weight_version"], answer["choices"][0]["text"]) == ("1", "1 ")
    manager.run("systemctl", "stop", *units, timeout_s=120)
    assert [(manager.show(unit, "Result"), manager.show(unit, "NRestarts")) for unit in units] == [("success", "0")] * 2


TRAINER = """
import os, numpy, safetensors.numpy, patchswarm
os.umask(0o077)
os.mkdir("/tmp/private")
safetensors.numpy.save_file({"w": numpy.ones(99, "f4")}, "/tmp/private/model.safetensors")
patchswarm.Publisher("qwen").publish({"w": numpy.zeros(99, "f4")})
"""
ENGINE = """
import safetensors.numpy, patchswarm
with patchswarm.Client().lease("qwen") as lease:
    print(lease.version, safetensors.numpy.load_file(f"{lease.path}/model.safetensors")["w"].sum())
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(bool(missing()), reason=f"a service manager of its own needs {missing()}")
def test_daemon_trainer_engine_and_operator_are_four_users(manager, staged):
    def as_user(uid, *command):
        user = f"--reuid={uid}", f"--regid={uid}", "--groups=patchswarm"
        return manager.run("setpriv", *user, "env", "HOME=/nonexistent", f"PATCHSWARM_HOME=/{HOME}", *map(str, command))

    service, trainer, engine = Service(manager), 61001, 61002
    # These change only the manager's throwaway overlay.
    manager.run(
        "chmod",
        "o+x",
        *{str(each) for path in (COMMAND, Path(sys.executable).resolve(), ROOT) for each in path.parents},
    )
    manager.run("systemd-sysusers", "--inline", (staged / "usr/lib/sysusers.d/patchswarm.conf").read_text().strip())
    manager.run("install", "-d", "-m", "0750", "-o", "patchswarm", "-g", "patchswarm", f"/{HOME}")
    manager.run("mkdir", "-m", "0700", f"/{HOME}/lost+found")
    service.configure(
        "user.conf",
        "[Service]\nUser=patchswarm\nGroup=patchswarm\nWatchdogSec=60s\nUnsetEnvironment=NUMBA_CACHE_DIR\nEnvironment=HOME=/nonexistent\n",
    )
    service.run("init", "--site=a", f"--listen=127.0.0.1:{free_port()}", "--slot-dir=/dev/shm/patchswarm")
    service.run("publisher", "rotate")
    service.control("start", timeout_s=500)

    service.run("join", service.run("invite").strip(), "--site=b", "--listen=", "--home=/srv/joined")
    write(manager.root / "tmp/public", model())
    manager.run("chmod", "-R", "a+rX", "/tmp/public")
    manager.run("nsenter", "-t", str(service.pid), "-m", "test", "-d", "/tmp/public")
    as_user(trainer, COMMAND, "publish", "/tmp/public", "--stream=other")
    as_user(trainer, sys.executable, "-c", TRAINER)
    as_user(trainer, COMMAND, "publish", "/tmp/private", "--stream=qwen")
    assert re.search(r"qwen +current +2", as_user(engine, COMMAND, "status"))
    assert as_user(engine, sys.executable, "-c", ENGINE) == "2 99.0\n"
    as_user(engine, "test", "!", "-r", f"/{HOME}/keys/ca.key", "-a", "!", "-r", f"/{HOME}/token-admin")
