"""Start `patchswarm` commands and daemons from a fork server, which saves each of them seconds of imports.

conftest.py puts this `Popen` in the place of the standard one. A forked command is a child of the test's process with
its own pid, environment, working directory, streams, limits and random numbers. It differs from the real program in
three ways: the daemon's modules are loaded already, /proc shows the server's command line and environment, and it
shares the server's seed for `hash()`. A test to which that matters is marked `real_start`.

Any other command line starts for real, such as one that goes through a shell, `nsenter` or `setpriv`.
"""

import ctypes
import inspect
import os
import pickle
import re
import resource
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import contextmanager
from pathlib import Path

from local_fleet import COMMAND

SERVER = Path(__file__).with_name("fork_server.py")
READ_AT_START = re.compile(r"PYTHON|NUMBA_|LANG|LC_|LD_|MALLOC_|OMP_|OPENBLAS_|SSL_|XDG_CACHE_HOME")
"""Variables that the interpreter or a library reads while it loads, which is too early for a forked process."""

LIMITS = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]
UNSUPPORTED = ("executable", "preexec_fn", "pass_fds", "shell", "start_new_session", "gid", "gids", "uid")
PR_SET_CHILD_SUBREAPER = 36

RealPopen = subprocess.Popen


def _start_up_state(environment):
    """What a forked process cannot change: the user, the namespaces and the variables that are read at the start."""
    namespaces = [Path("/proc/thread-self/ns", kind).readlink() for kind in ("net", "mnt", "user")]
    return os.geteuid(), namespaces, {name: value for name, value in environment.items() if READ_AT_START.match(name)}


class Server:
    """One fork server. `variables` are added to its environment; PYTHONPATH selects another release."""

    def __init__(self, variables):
        self._control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        with theirs:
            self._process = RealPopen(
                [sys.executable, "-P", SERVER],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                stderr=self._log,
                env=_ENVIRONMENT | variables,
            )

    def fork(self, request, descriptors):
        """Return the pid of a new child of this process."""
        try:
            with _adopting_orphans():
                socket.send_fds(self._control, [pickle.dumps(request)], descriptors)
                return int(self._control.recv(32))
        except (ConnectionError, ValueError):
            self._log.seek(0)
            raise RuntimeError(f"the fork server ended:\n{self._log.read().decode()}") from None

    def close(self):
        self._process.kill()
        self._process.wait()
        self._control.close()
        self._log.close()


@contextmanager
def _adopting_orphans():
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


_ENVIRONMENT = dict(os.environ)
_STATE = _start_up_state(_ENVIRONMENT)
_servers = {}
_lock = threading.Lock()


def _fork(variables, request, descriptors):
    key = frozenset(variables.items())
    with _lock:
        server = _servers.pop(key, None) or Server(variables)
        try:
            pid = server.fork(request, descriptors)
        except BaseException:  # a timeout, too: its late answer must not go to the next request
            server.close()
            raise
        _servers[key] = server
        return pid


def close_servers():
    """End the fork servers. What they forked goes on."""
    with _lock:
        while _servers:
            _servers.popitem()[1].close()


def _parse(line):
    """Return the added variables, `sys.argv` and whether that names a module; or None if this is not `patchswarm`."""
    match [os.fsdecode(word) for word in line]:
        case [program, *_] as argv if program == str(COMMAND):
            return {}, argv, False
        case [sys.executable, "-P", "-m", "patchswarm.daemon" as module, *rest]:
            return {}, [module, *rest], True
        case ["env", path, sys.executable, "-P", "-m", "patchswarm.daemon" as module, *rest] if path.startswith(
            "PYTHONPATH="
        ):
            return {"PYTHONPATH": path.removeprefix("PYTHONPATH=")}, [module, *rest], True
    return None


def _umask():
    return int(re.search(r"Umask:\s*(\d+)", Path("/proc/self/status").read_text())[1], 8)


class Popen(RealPopen):
    """`subprocess.Popen`, except that it forks the command lines which a fork server can run."""

    def _execute_child(self, *arguments):
        call = inspect.signature(super()._execute_child).bind(*arguments).arguments
        environment = {
            os.fsdecode(name): os.fsdecode(value)
            for name, value in (os.environ if call["env"] is None else call["env"]).items()
        }
        command = isinstance(call["args"], list | tuple) and _parse(call["args"])
        if (
            not command
            or any(call[name] is not None and call[name] is not False and call[name] != () for name in UNSUPPORTED)
            or call["process_group"] != -1
            or _start_up_state(environment) != _STATE
        ):
            super()._execute_child(*arguments)
            return
        variables, argv, is_module = command
        request = {
            "argv": argv,
            "is_module": is_module,
            "environment": environment | variables,
            "cwd": Path(call["cwd"] or ".").resolve(strict=True),
            "umask": _umask() if call["umask"] < 0 else call["umask"],
            "cpus": os.sched_getaffinity(0),
            "limits": {kind: resource.getrlimit(kind) for kind in LIMITS},
        }
        streams = [call[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        self.pid = _fork(variables, request, [number if fd == -1 else fd for number, fd in enumerate(streams)])
        self._child_created = True
        self._close_pipe_fds(
            *(call[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"))
        )
