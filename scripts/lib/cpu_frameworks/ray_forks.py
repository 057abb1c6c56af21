"""Fork Ray's workers from the driver as it is now, so that they share its imports and its patches.

miles has a worker for each of its controllers. Started afresh, each takes 450 MB and many seconds to import the same.
Ray runs this file in place of a worker. It hands its arguments to the fork server, and lives as long as the fork does.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import signal
import socket
import sys
import threading
import traceback
from typing import NoReturn


def serve() -> str:
    """Start the fork server, which ends with this process's group. Return the `py_executable` for Ray's runtime."""
    name = f"patchswarm-ray-forks-{os.getpid()}"  # an abstract socket is private to the network namespace
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{name}")
        listener.listen()
        gc.freeze()  # a collection would copy the shared pages
        if not os.fork():
            signal.signal(signal.SIGCHLD, signal.SIG_IGN)
            while True:
                with listener.accept()[0] as connection:
                    if not os.fork():
                        _work(connection)
    return f"{sys.executable} -S -P {__file__} {name}"


def _work(connection: socket.socket) -> NoReturn:
    def end_with_the_caller() -> None:
        connection.recv(1)
        os._exit(1)

    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for number, descriptor in enumerate(socket.recv_fds(connection, 1, 2)[1], 1):
            os.dup2(descriptor, number)
        sys.argv, environment = json.loads(connection.makefile().readline())
        os.environ.clear()
        os.environ.update(environment)
        threading.Thread(target=end_with_the_caller, daemon=True).start()
        runpy.run_path(sys.argv[0], run_name="__main__")
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def _ask(name: str, *arguments: str) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(f"\0{name}")
        socket.send_fds(connection, [b"\0"], [1, 2])
        script = next(at for at, each in enumerate(arguments) if not each.startswith("-"))
        connection.sendall(json.dumps([arguments[script:], dict(os.environ)]).encode() + b"\n")
        connection.recv(1)


if __name__ == "__main__":
    _ask(*sys.argv[1:])
