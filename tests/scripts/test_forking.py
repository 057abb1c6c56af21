"""A command from the fork server behaves as the installed program does."""

import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from local_fleet import COMMAND, Node, clean_environment
from support.running import forking


def is_forked(pid):
    return bytes(forking.SERVER) in Path(f"/proc/{pid}/cmdline").read_bytes()


@pytest.fixture
def daemon(root):
    """Start the daemon of a new head with a `Popen` of the test's choice, and return once it is ready."""
    node = Node(root, "head", "a")
    node.init()
    started = []

    def start(popen=forking.Popen, **options):
        line = [COMMAND, "daemon", "--home", node.home]
        started.append(popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options))
        assert any(b'"ready"' in line for line in started[-1].stdout)
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


@pytest.mark.extended
@pytest.mark.parametrize("arguments", [["--version"], ["status"], ["no-such-command"], ["join", "-", "--site", "a"]])
def test_output_and_exit_code_are_those_of_the_real_program(root, arguments):
    def outcome(popen):
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        environment = clean_environment() | {"PATCHSWARM_HOME": "relative"}
        with popen([COMMAND, *arguments], cwd=root, env=environment, **pipes) as process:
            return process.communicate(b"not a token\n"), process.returncode

    assert outcome(forking.Popen) == outcome(forking.RealPopen)


@pytest.mark.extended
def test_a_forked_daemon_is_a_child_that_signals_stop_and_kill(daemon):
    process = daemon()
    assert is_forked(process.pid)
    process.send_signal(signal.SIGSTOP)
    assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
    process.kill()
    assert process.wait() == -signal.SIGKILL
    process = daemon()
    process.terminate()
    assert process.wait() == 0


@pytest.mark.extended
def test_a_forked_daemon_inherits_from_the_test_and_not_from_the_server(daemon, root):
    before = resource.getrlimit(resource.RLIMIT_MSGQUEUE)
    resource.setrlimit(resource.RLIMIT_MSGQUEUE, (0, before[1]))
    try:
        process = daemon(cwd=root, umask=0o057)
    finally:
        resource.setrlimit(resource.RLIMIT_MSGQUEUE, before)
    assert Path(f"/proc/{process.pid}/cwd").resolve() == root.resolve()
    assert "Umask:\t0057" in Path(f"/proc/{process.pid}/status").read_text()
    assert resource.prlimit(process.pid, resource.RLIMIT_MSGQUEUE)[0] == 0


@pytest.mark.extended
def test_forked_commands_draw_different_keys(root):
    made = [Node(root, name, "a").command("init", "--site", "a", "--listen", "127.0.0.1:1").stdout for name in "ab"]
    assert made[0].split()[1] != made[1].split()[1]


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"env": os.environ | {"PYTHONUTF8": "0"}}, {"start_new_session": True}])
def test_what_a_fork_cannot_do_starts_the_real_program(root, options):
    line = [COMMAND, "join", "-", "--site", "a", "--home", root]
    with forking.Popen(line, stdin=subprocess.PIPE, **options) as process:
        assert not is_forked(process.pid)


@pytest.mark.preload("colorsys")
@pytest.mark.parametrize("arguments", [["-P", "lib/job.py"], ["-m", "job"], ["-P", "-c", "import job"]])
def test_a_preloaded_program_differs_from_the_real_one_only_in_its_modules(tmp_path, arguments):
    (tmp_path / "lib/patchswarm").mkdir(parents=True)
    (tmp_path / "lib/patchswarm/__init__.py").write_text("RELEASE = 'other'")
    (tmp_path / "lib/job.py").write_text(
        "import patchswarm, sys\n"
        "print('colorsys' in sys.modules, patchswarm.RELEASE, __name__, sys.argv)\n"
        "raise ValueError\n"
    )

    def outcome(popen):
        line = ["env", f"PYTHONPATH={tmp_path}/lib", sys.executable, *arguments, "serve"]
        with popen(line, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
            return *process.communicate()[0].split(), process.returncode

    forked, real = outcome(forking.Popen), outcome(forking.RealPopen)
    assert (forked[0], real[0], real[-1]) == ("True", "False", 1)
    assert forked[1:] == real[1:]


@pytest.mark.real_start
def test_the_marker_turns_forking_off():
    assert subprocess.Popen is forking.RealPopen
