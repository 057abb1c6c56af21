"""storage/linux.py, checked against the running kernel."""

import fcntl
import os
import signal
import socket
import subprocess
from multiprocessing.connection import wait

import pytest

from patchswarm.storage import linux


def test_a_sealed_file_keeps_its_size_and_is_not_inherited():
    with os.fdopen(linux.memfd_create("test", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING), "r+b") as file:
        file.truncate(8)
        fcntl.fcntl(file, linux.F_ADD_SEALS, seals := linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL)
        assert fcntl.fcntl(file, linux.F_GET_SEALS) == seals
        assert not os.get_inheritable(file.fileno())
        for size in 4, 16:
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_a_process_is_signalled_through_its_descriptor_until_it_has_ended():
    with subprocess.Popen(["sleep", "600"]) as process, os.fdopen(linux.pidfd_open(process.pid), "rb") as file:
        linux.pidfd_send_signal(file.fileno(), signal.SIGTERM)
        assert wait([file], 60)
        assert process.wait() == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            linux.pidfd_send_signal(file.fileno(), signal.SIGTERM)


def test_constants_agree_with_those_that_this_python_has():
    ours = {name: value for name, value in vars(linux).items() if name.isupper()}
    for module in fcntl, os, socket:
        assert {
            name: getattr(module, name, value) for name, value in ours.items() if name[0] != "_"
        }.items() <= ours.items()
