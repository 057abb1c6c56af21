"""A process that loads the daemon's modules and kernels once, and forks a `patchswarm` command for each request.

`support.forking` starts it and passes a socket as its standard input. It ends when that socket closes.
"""

import atexit
import contextlib
import gc
import importlib
import io
import os
import pickle
import resource
import runpy
import socket
import sys
import tempfile
import time

PRELOAD = ["patchswarm.daemon.cli", "patchswarm.daemon.node", "rich.console", "uvloop"]
MESSAGE_BYTES = 1 << 20


def serve(control):
    """Answer each request with the pid of a new process. Only that process returns, with its request."""
    while True:
        message, descriptors, _, _ = socket.recv_fds(control, MESSAGE_BYTES, 3)
        if not message:
            os._exit(0)
        read_end, write_end = os.pipe()
        # The process in between ends at once, so that the requester adopts the command and can wait for it.
        if (between := os.fork()) == 0:
            if (pid := os.fork()) == 0:
                os.close(read_end)
                os.close(write_end)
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
    os.environ.clear()
    os.environ.update(request["environment"])
    time.tzset()
    tempfile.tempdir = None
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()  # Python's own generator and OpenSSL's notice a fork themselves


def reopened(stream, mode):
    """The text stream that the interpreter would make at its start for what the descriptor is now."""
    number, unbuffered = stream.fileno(), stream.write_through
    binary = open(number, mode, 0 if unbuffered and mode == "wb" else -1, closefd=False)  # noqa: SIM115
    by_line = not unbuffered and (number == 2 or binary.isatty())
    return io.TextIOWrapper(binary, stream.encoding, stream.errors, "\n", by_line, unbuffered)


def leave(codes):
    """End before the interpreter takes its modules apart, which would copy most of the pages shared with the server."""
    if codes:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(codes[0])


def main():
    codes = []
    atexit.register(leave, codes)  # the first to be registered runs last, after threads are joined
    gc.disable()
    for name in PRELOAD:
        importlib.import_module(name)
    if hasattr(sys.modules["patchswarm.daemon.node"], "__path__"):  # a single module up to 0.2.0
        importlib.import_module("patchswarm.daemon.node.node")
    importlib.import_module("patchswarm.protocol.codec.chunk").warm_up()
    with contextlib.suppress(ImportError):  # releases up to 0.2.0 load no others at their start
        for variant in importlib.import_module("patchswarm.daemon.runtime.compiler").all_variants():
            variant.load()
    getattr(importlib.import_module("patchswarm"), "Client", None)  # loads the client, if this release exports it
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=os.dup(0)) as control:
        request, descriptors = serve(control)
    inherit(request, descriptors)
    sys.argv = request["argv"]
    try:
        if request["is_module"]:
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as end:
        if isinstance(end.code, int):
            codes.append(end.code)
        raise


if __name__ == "__main__":
    main()
