"""Start `patchswarm` commands and daemons from a fork server, which saves each of them seconds of imports.

conftest.py puts this `Popen` in the place of the standard one. A forked command is a child of the test's process with
its own pid, environment, working directory, streams, limits and random numbers. It differs from the real program in
three ways: the daemon's modules are loaded already, /proc shows the server's command line and environment, and it
shares the server's seed for `hash()`. A test to which that matters is marked `real_start`. A forked command flushes
its files only if the test does (see no_sync.py).

Commands on a host of the WAN lab are forked too, and so are those that a forked `serve`, `train` or `check` starts.
The same goes for the daemon of `route --join`, and an engine of `stand_in_engine.install(forked=True)`.

A test marked `preload(*modules)` also forks its Python programs, from a server that has loaded only those modules, and
the engines of `serve` and `check` that are Python scripts. It may add to PYTHONPATH. A server lasts for the whole run,
so tests should agree on few lists of modules.

Any other command line starts for real, such as one that goes through a shell.
"""

import contextlib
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
from pathlib import Path

COMMAND = str(Path(sys.executable).with_name("patchswarm"))
SERVER = Path(__file__).with_name("fork_server.py")
LAB_MEMBER = str(Path(__file__).parents[3] / "scripts/lib/wanlab/member.py")
PROGRAM = [sys.executable, "-P", "-m", "patchswarm.daemon"]
READ_AT_START = re.compile(
    r"PYTHON(?!PATH$|UNBUFFERED$)|NUMBA_|LANG|LC_|LD_|MALLOC_|OMP_|OPENBLAS_|SSL_|XDG_CACHE_HOME"
)
"""Variables that the interpreter or a library reads while it loads, which is too early for a forked process."""

LIMITS = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]
UNSUPPORTED = ("executable", "preexec_fn", "pass_fds", "shell", "gid", "gids", "uid")
PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER = 36, 37

RealPopen = subprocess.Popen


def _start_up_state(environment):
    """What a forked process cannot change: the user, the namespaces and the variables that are read at the start."""
    namespaces = [Path("/proc/thread-self/ns", kind).readlink() for kind in ("net", "mnt", "user")]
    return os.geteuid(), namespaces, {name: value for name, value in environment.items() if READ_AT_START.match(name)}


class Server:
    """One fork server. `variables` are added to its environment; PYTHONPATH selects another release."""

    def __init__(self, variables, modules):
        self._control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        with theirs:
            self._process = RealPopen(
                [sys.executable, "-P", SERVER, *modules],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                stderr=self._log,
                env=_ENVIRONMENT | variables,
            )

    def fork(self, request, descriptors):
        """Return the pid of a new child of this process."""
        try:
            return _ask(self._control, request, descriptors)
        except (ConnectionError, ValueError):
            self._log.seek(0)
            raise RuntimeError(f"the fork server ended:\n{self._log.read().decode()}") from None

    def close(self):
        self._process.kill()
        self._process.wait()
        self._control.close()
        self._log.close()


def _ask(control, request, descriptors):
    """Have a server that descends from this process fork a command, and adopt it."""
    prctl, before = ctypes.CDLL(None).prctl, ctypes.c_int()
    prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        socket.send_fds(control, [pickle.dumps(request)], descriptors)
        return int(control.recv(32))
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)


_ENVIRONMENT = dict(os.environ)
_STATE = _start_up_state(_ENVIRONMENT)
_servers = {}
_lock = threading.Lock()


def _fork(variables, request, descriptors):
    key = frozenset(variables.items()), request["modules"]
    with _lock:
        server = _servers.pop(key, None) or Server(variables, request["modules"])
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
    """Return the added variables and the request's own fields, or None if this is not `patchswarm` or plain Python."""
    match line:
        case [program, *_] if program == COMMAND:
            return {}, {"argv": line, "is_command": True}
        case ["nice", "-n", nice, "nsenter", network, "setpriv", "--pdeathsig", "KILL", "--", *rest]:
            inner = _parse(rest)
            return inner and (inner[0], inner[1] | {"lab_host": (int(nice), network.removeprefix("--net="))})
        case ["nsenter", network, "--", *rest] if network.startswith("--net="):
            inner = _parse(rest)
            return inner and (inner[0], inner[1] | {"lab_host": (0, network.removeprefix("--net="))})
        case ["env", path, *rest] if path.startswith("PYTHONPATH="):
            inner = _parse(rest)
            return inner and ({"PYTHONPATH": path.removeprefix("PYTHONPATH=")}, inner[1])
        case [sys.executable, "-P", first, *rest] if first in {"-c", "-m"} or not first.startswith("-"):
            return {}, {"argv": [first, *rest], "is_command": first == LAB_MEMBER or line[:4] == PROGRAM}
        case [sys.executable, "-c" | "-m", *_]:
            return {}, {"argv": line[1:], "is_command": False, "imports_from_cwd": True}
    return None


def _is_python_script(path):
    with contextlib.suppress(OSError), Path(path).open("rb") as file:
        return file.readline(4096).rstrip().removesuffix(b" -P") == b"#!" + os.fsencode(sys.executable)
    return False


def _wrapped_program(path):
    """Return the Python command line of a shell wrapper that asks to be forked, or None."""
    with contextlib.suppress(OSError), Path(path).open("rb") as file:
        found = re.fullmatch(rb'#!/bin/sh\nexec (.*) "\$@" # forked\n', file.read(4096))
        return found and os.fsdecode(found[1]).split()
    return None


def _umask():
    return int(re.search(r"Umask:\s*(\d+)", Path("/proc/self/status").read_text())[1], 8)


class Popen(RealPopen):
    """`subprocess.Popen`, except that it forks the command lines which a fork server can run."""

    preload = ()
    patient_peers = False
    jitter = ""
    fork = staticmethod(_fork)

    def plan(self, line, environment):
        """Return the server's variables and the request's own fields, or None for a real start."""
        if not (parsed := _parse(line)):
            return None
        variables, request = parsed
        request["environment"] = environment | variables
        if request["is_command"]:
            starts_engines = not variables and request["argv"][1:2] in (["serve"], ["check"])
            request["modules"] = (PROGRAM[-1], *(self.preload if starts_engines else ()))
        elif self.preload:
            variables, request["modules"] = {}, self.preload
        else:
            return None
        path = request["environment"].get("PYTHONPATH", "")
        if path != (_ENVIRONMENT | variables).get("PYTHONPATH", ""):
            has_release = any(Path(folder, "patchswarm").is_dir() for folder in path.split(":"))
            if not self.preload or (has_release and any(name.startswith("patchswarm") for name in request["modules"])):
                return None
        return variables, request

    def _execute_child(self, *arguments):
        call = inspect.signature(super()._execute_child).bind(*arguments).arguments
        environment = {
            os.fsdecode(name): os.fsdecode(value)
            for name, value in (os.environ if call["env"] is None else call["env"]).items()
        }
        line = list(map(os.fsdecode, call["args"])) if isinstance(call["args"], list | tuple) else []
        command = self.plan(line, environment)
        if (
            not command
            or any(call[name] is not None and call[name] is not False and call[name] != () for name in UNSUPPORTED)
            or call["process_group"] != -1
            or call["start_new_session"] != command[1].get("is_keeper", False)
            or _start_up_state(environment) != _STATE
        ):
            super()._execute_child(*arguments)
            return
        variables, request = command
        request |= {
            "cwd": Path(call["cwd"] or ".").resolve(strict=True),
            "umask": _umask() if call["umask"] < 0 else call["umask"],
            "syncs": inspect.isbuiltin(os.fsync),
            "patient_peers": self.patient_peers,
            "jitter": self.jitter,
            "cpus": os.sched_getaffinity(0),
            "limits": {kind: resource.getrlimit(kind) for kind in LIMITS},
        }
        streams = [call[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        self.pid = self.fork(variables, request, [number if fd == -1 else fd for number, fd in enumerate(streams)])
        self._child_created = True
        self._close_pipe_fds(
            *(call[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"))
        )


class KeeperPopen(Popen):
    """The `Popen` of a forked supervisor. It forks the keepers of its children from the server behind `control`."""

    control = None

    def plan(self, line, environment):
        if line[1:3] != ["-I", "-S"] or len(line) < 6:
            return None
        if line[5:9] == PROGRAM and line[9] in {"daemon", "serve"}:
            name = line[9]
        elif self.preload and _is_python_script(line[5]):
            name = "engine"
        elif wrapped := _wrapped_program(line[5]):
            name, line = "engine", [*line[:5], *wrapped, *line[6:]]
        else:
            return None
        return {}, {"argv": line[3:], "environment": environment, "is_keeper": True, "name": name}

    def fork(self, _variables, request, descriptors):
        return _ask(self.control, request, descriptors)
