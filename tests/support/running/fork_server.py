"""A process that loads the modules in its arguments once, and forks a Python program for each request.

The argument `patchswarm.daemon` stands for all the modules and kernels of a daemon.

`support.running.forking` starts it and passes a socket as its standard input. It ends when that socket closes.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib.util
import io
import os
import pickle
import resource
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
import types
from pathlib import Path

DAEMON = "patchswarm.daemon"
MODULES = [name for name in sys.argv[1:] if name != DAEMON]
SUPERVISORS = {"serve", "train", "check"}
PRELOAD = ["patchswarm.daemon.cli", "patchswarm.daemon.node", "rich.console", "uvloop"]
MESSAGE_BYTES = 1 << 20
CLONE_NEWNET = 0x40000000
PR_SET_PDEATHSIG = 1


def serve(control):
    """Answer each request with the pid of a new process. Only that process returns, with its request."""
    while True:
        message, descriptors, _, _ = socket.recv_fds(control, MESSAGE_BYTES, 3)
        if not message:
            os._exit(0)
        read_end, write_end = os.pipe()
        # The process in between ends at once, so that the requester adopts the command and can wait for it.
        if (between := os.fork()) == 0:
            between = os.getpid()
            if (pid := os.fork()) == 0:
                os.close(read_end)
                os.close(write_end)
                while os.getppid() == between:  # its end must not count as the parent's
                    time.sleep(0.001)
                return pickle.loads(message), descriptors
            os.write(write_end, b"%d" % pid)
            os._exit(0)
        for descriptor in (write_end, *descriptors):
            os.close(descriptor)
        os.waitpid(between, 0)
        control.send(os.read(read_end, 32))
        os.close(read_end)


def inherit(request, descriptors):
    """Take over what a program inherits from the process that starts it."""
    inherit_environment(request["environment"])
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin = sys.__stdin__ = reopened(sys.stdin, "rb")
    sys.stdout = sys.__stdout__ = reopened(sys.stdout, "wb")
    sys.stderr = sys.__stderr__ = reopened(sys.stderr, "wb")
    os.chdir(request["cwd"])
    os.umask(request["umask"])
    os.sched_setaffinity(0, request["cpus"])
    for kind, limits in request["limits"].items():
        resource.setrlimit(kind, limits)
    if "lab_host" in request:
        enter_lab_host(*request["lab_host"])
    if request.get("imports_from_cwd"):
        sys.path.insert(0, str(request["cwd"]))
    time.tzset()
    tempfile.tempdir = None
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()  # Python's own generator and OpenSSL's notice a fork themselves
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()


def inherit_environment(environment):
    before, after = (each.get("PYTHONPATH", "").split(":") for each in (os.environ, environment))
    if before != after:
        sys.path[:] = [*filter(None, after), *(folder for folder in sys.path if folder not in before)]
    os.environ.clear()
    os.environ.update(environment)


def enter_lab_host(nice, network):
    """Do what the lab has `nice`, `nsenter` and `setpriv` do."""
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.suppress(PermissionError):
        os.nice(nice)
    with Path(network).open("rb") as namespace:
        if libc.setns(namespace.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter {network}")
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def split_off_keepers():
    """Give a supervisor a server of its own, because it can only adopt a descendant.

    Returns None in the supervisor, and the keeper's arguments in each keeper that this server forks.
    """
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork():
        theirs.close()
        spec = importlib.util.spec_from_file_location("forking", Path(__file__).with_name("forking.py"))
        forking = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(forking)
        subprocess.Popen, forking.KeeperPopen.control = forking.KeeperPopen, ours
        forking.KeeperPopen.preload = MODULES
        return None
    ours.close()
    os.setsid()
    Path("/proc/self/comm").write_text("fork-server")  # serving.py tells the processes apart by these names
    with Path(os.devnull).open("r+b") as nothing:
        for number in range(3):
            os.dup2(nothing.fileno(), number)
    with theirs:
        request, descriptors = serve(theirs)
    os.setsid()
    Path("/proc/self/comm").write_text(request["name"])
    inherit(request, descriptors)
    os.execv = become
    return request["argv"]


def become(_program, line):
    """Stand in for `execv` in the keeper's child, whose modules are loaded already."""
    if (wakeup := signal.set_wakeup_fd(-1)) >= 0:  # from Python 3.12, asyncio resets it after a fork
        os.close(wakeup)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_IGN)
    code = 0
    try:
        run(line[2:] if line[0] == sys.executable else line)
    except SystemExit as end:
        code = end.code or 0
    except Exception:
        code = traceback.format_exc()
    if not isinstance(code, int):
        print(code, file=sys.stderr)
        code = 1
    leave([code])


def run(arguments):
    """Do what the interpreter does with these arguments."""
    program, *rest = arguments[1:] if arguments[0] in {"-c", "-m"} else arguments
    is_command = program == DAEMON or program.endswith(("/patchswarm", "cli import main; main()"))
    is_supervisor = is_command and (SUPERVISORS.intersection(rest[:1]) or (rest[:1] == ["route"] and "--join" in rest))
    sys.argv = [program, *rest]
    if is_supervisor and (keeper := split_off_keepers()):
        run(keeper)
    elif arguments[0] == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    elif arguments[0] == "-c":
        sys.argv[0], sys.modules["__main__"] = "-c", types.ModuleType("__main__")
        exec(program, vars(sys.modules["__main__"]))
    else:
        runpy.run_path(program, run_name="__main__")


def reopened(stream, mode):
    """The text stream that the interpreter would make at its start for what the descriptor is now."""
    number, unbuffered = stream.fileno(), bool(os.environ.get("PYTHONUNBUFFERED"))
    binary = open(number, mode, 0 if unbuffered and mode == "wb" else -1, closefd=False)  # noqa: SIM115
    by_line = not unbuffered and (number == 2 or binary.isatty())
    return io.TextIOWrapper(binary, stream.encoding, stream.errors, "\n", by_line, unbuffered)


def leave(codes):
    """End before the interpreter takes its modules apart, which would copy most of the pages shared with the server."""
    if codes:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(codes[0])


def load_daemon():
    for name in PRELOAD:
        importlib.import_module(name)
    if hasattr(sys.modules["patchswarm.daemon.node"], "__path__"):  # a single module up to 0.2.0
        importlib.import_module("patchswarm.daemon.node.node")
    importlib.import_module("patchswarm.protocol.codec.chunk").warm_up()
    with contextlib.suppress(ImportError):  # releases up to 0.2.0 load no others at their start
        for variant in importlib.import_module("patchswarm.daemon.runtime.compiler").all_variants():
            variant.load()
    getattr(importlib.import_module("patchswarm"), "Client", None)  # loads the client, if this release exports it


def main():
    codes = []
    atexit.register(leave, codes)  # the first to be registered runs last, after threads are joined
    gc.disable()
    if DAEMON in sys.argv:
        load_daemon()
    for name in MODULES:
        importlib.import_module(name)
    skip_syncs = runpy.run_path(str(Path(__file__).with_name("no_sync.py")))["apply"]
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=os.dup(0)) as control:
        request, descriptors = serve(control)
    inherit(request, descriptors)
    if not request["syncs"]:
        skip_syncs()
    if encoder := sys.modules.get("patchswarm.storage.patch.encoder"):
        encoder._LOWEST = os.nice(0)  # as in conftest.py
    if request["patient_peers"]:
        runpy.run_path(str(Path(__file__).with_name("patient_peers.py")))["apply"]()
    if request["jitter"]:
        runpy.run_path(str(Path(__file__).with_name("jitter.py")))["apply"](request["jitter"])
    try:
        run(request["argv"])
        codes.append(0)
    except SystemExit as end:
        if isinstance(end.code, int):
            codes.append(end.code)
        raise


if __name__ == "__main__":
    main()
